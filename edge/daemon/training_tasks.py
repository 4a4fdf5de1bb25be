"""Training tasks: IDLE → DOWNLOADING → TRAINING → ENCODING → UPLOADING.

Tasks run one at a time. An accepted offer stays in the journal until its update is in the outbox, so that it can be
resumed after a restart. Sums and scores queue behind it, in memory, because the aggregator repeats their offers.
A failed task is declined with a reason. `edge.daemon.local_update` does the actual work.
"""

import logging
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final

from edge.daemon.classes import learn
from edge.daemon.context import AgentContext, Health, Models, Work
from edge.daemon.gates import first_closed
from edge.daemon.local_update import Trained, installed, make_update
from edge.daemon.offers import RETRY_AFTER_S, check_offer, decline, is_expired, reason_for
from edge.daemon.tasks import TaskDeclined
from edge.daemon.uploader import Uploader
from edge.storage.journal import Task
from edge.storage.lifecycle import Lifecycle
from edge.storage.outbox import Entry
from edge.training.task import TrainerError
from protocol.model.method import Method
from protocol.wire.messages import DeclineReason, Offer, RoundState
from protocol.wire.tasks import TaskKind, kind_of, trains_classifier_alone

log = logging.getLogger(__name__)

ROUND_STATE_WAIT_S: Final = 10.0
"""How long an offer from before a restart waits for its round's state before it is resumed anyway."""
ACCEPTING: Final = frozenset({"planned", "offered", "collecting", "extended", "starved"})
"""Phases of a round in which an update still counts."""
DEADLINE_FACTOR: Final = 2.0
"""The training timeout as a multiple of the time until the deadline. The aggregator extends a round once."""
MIN_TIMEOUT_S: Final = 60.0
NEW_CLASSES_S: Final = 60.0
"""The retry delay if the fleet has none of the device's classes yet but can still add them."""
FEATURES_RETRY_S: Final = 5.0
"""The retry delay after sums or a score have failed. Labels wait for it, so it starts short, and doubles each time."""


class TrainingTasks:
    """Accepts or declines offers, and carries out the accepted one.

    `clock` is only used to measure time across restarts.
    """

    def __init__(
        self,
        context: AgentContext,
        work: Work,
        models: Models,
        health: Health,
        uploader: Uploader,
        clock: Callable[[], float],
        monotonic: Callable[[], float],
    ) -> None:
        self._context, self._uploader, self._clock, self._monotonic = context, uploader, clock, monotonic
        self._work, self._models, self._health = work, models, health
        self._device, self._journal = context.device.name, context.journal
        self._waiting: Task | None = None
        self._queue: dict[tuple[str, bytes, TaskKind], Offer] = {}
        self._features_retry_s = FEATURES_RETRY_S
        self._stopped = ""
        """The task whose training was stopped."""
        self._wait_until_s = monotonic()

    def pick_up(self) -> None:
        """Continue from the journal, after a start or a full disk."""
        task = self._journal.record.task
        if task is None:
            return
        if is_expired(task, self._clock()) or self._uploader.holds(task.offer.task):
            self._journal.change(task=None)
            self._waiting = None
        elif _outlasts_round(task.offer):
            self._waiting = task
        else:
            self._waiting, self._wait_until_s = task, self._monotonic() + ROUND_STATE_WAIT_S

    def on_round(self, state: RoundState) -> None:
        """Drop a waiting task whose round is over, and stop backbone training that is no longer needed."""
        self._stop_training(state)
        task = self._waiting
        if task is None or state.job != task.offer.job or _outlasts_round(task.offer):
            return
        if state.round == task.offer.round and state.phase in ACCEPTING:
            self._wait_until_s = self._monotonic()
        elif state.round >= task.offer.round:
            log.info("device %s, round %d: the round is over, its task is dropped", self._device, task.offer.round)
            self._journal.change(task=None)
            self._waiting = None

    def _stop_training(self, state: RoundState) -> None:
        """Stop backbone training whose round is over. It is never merged late, and it holds up the feature sums."""
        task = self._journal.record.task
        if task is None or self._context.lifecycle is not Lifecycle.TRAINING:
            return
        offer = task.offer
        is_over = state.round > offer.round or (state.round == offer.round and state.phase not in ACCEPTING)
        if state.job == offer.job and is_over and kind_of(offer) is TaskKind.TUNE:
            self._stopped = offer.task
            self._work.trainer.stop()

    def on_offer(self, offer: Offer) -> None:
        task, current = Task(offer, self._clock()), self._journal.record.task
        if offer.task == self._journal.record.done or self._uploader.holds(offer.task):
            self._uploader.retry_now()
        elif current is not None and current.offer.task == offer.task:
            self._journal.change(task=task)  # restarts the deadline
            if self._waiting is not None:
                self._waiting, self._wait_until_s = task, self._monotonic()
        elif (other := self._in_the_way(offer)) is not None:
            decline(self._context, offer, DeclineReason.BUSY, f"busy with task {other.task}")
        elif (closed := first_closed(self._health.gates_for(offer))) is not None:
            decline(self._context, offer, closed.reason, closed.detail, closed.retry_after_s)
        else:
            self._accept(offer)

    def _in_the_way(self, offer: Offer) -> Offer | None:
        """Return the task because of which an offer must be declined."""
        record = self._journal.record
        if record.training is not None and not offer.backbone:  # two trainings would share their files
            return record.training.offer
        if record.task is None or self._waiting is not None:
            return None
        running = record.task.offer
        return None if _outlasts_round(offer) and _outlasts_round(running) else running

    def give_way(self) -> None:
        """Drop a waiting task that trains weights, because training in the background replaces it."""
        if self._waiting is not None and not self._waiting.offer.backbone:
            self._journal.change(task=None)
            self._waiting = None

    def ready(self, *, may_train: bool) -> bool:
        """Whether a task can start; the model whose classifier it trains may arrive after the offer (BF-086)."""
        task = self._waiting
        if task is None:
            return bool(self._queue)
        if self._monotonic() < self._wait_until_s or not (may_train or task.offer.backbone):
            return False
        has_model = not trains_classifier_alone(task.offer) or installed(self._models, task.offer) is not None
        return has_model or task.left_s(self._clock()) <= 0

    def start(self) -> None:
        """Start the waiting task. The agent must be idle and the worker free."""
        if self._waiting is None:
            self._make_next(next(iter(self._queue.values())))
        assert self._waiting is not None
        offer, self._waiting = self._waiting.offer, None
        log.info("device %s, round %d: starts task %s at %s", self._device, offer.round, offer.task, offer.precision)
        self._context.move(Lifecycle.DOWNLOADING)
        make = partial(
            make_update, self._context.device, self._work, self._models, offer, self._timeout_s, self._context.post
        )
        self._context.worker.run(make, lambda future: self._finish(offer, future))

    def on_trained(self, trained: Trained) -> None:
        """Report what training found while the update is being encoded."""
        self._context.move(Lifecycle.ENCODING)
        report, record = trained.result.report, self._journal.record
        seen = {"own_classes": report.classes, "source": report.source or record.source}
        if seen != {name: getattr(record, name) for name in seen}:  # pictures have changed since they were counted
            self._journal.change(**seen)
            self._context.announce()
        self._context.report_meter(self._health, self._work.meter, trained.energy)

    def _timeout_s(self) -> float:
        """Derive the trainer's time limit from the deadline, which restarts when the offer is repeated."""
        task = self._journal.record.task
        left_s = 0.0 if task is None else task.left_s(self._clock())
        return max(MIN_TIMEOUT_S, DEADLINE_FACTOR * left_s)

    def _finish(self, offer: Offer, future: Future[Entry]) -> None:
        error = future.exception()
        if error is None:
            self._features_retry_s = FEATURES_RETRY_S
            self._uploader.start(future.result())
        elif isinstance(error, TrainerError) and self._stopped == offer.task:
            log.info("device %s, round %d: the round is over, training stops", self._device, offer.round)
            self._context.move(Lifecycle.IDLE, task=None)
        else:
            self._fail(offer, reason_for(self._device, offer, error), str(error))

    def _fail(self, offer: Offer, reason: DeclineReason, detail: str) -> None:
        retry_after_s = RETRY_AFTER_S[reason]
        if offer.backbone and reason is DeclineReason.TRAINING_FAILED:
            retry_after_s = min(retry_after_s, self._features_retry_s)
            self._features_retry_s = 2 * retry_after_s
        decline(self._context, offer, reason, detail, retry_after_s)
        self._context.reporter.note = detail
        self._context.move(Lifecycle.IDLE, task=None)

    def _accept(self, offer: Offer) -> None:
        try:
            check_offer(self._context.device, self._work.folder, offer)
        except TaskDeclined as declined:
            may_grow = offer.backbone and declined.reason is DeclineReason.NO_DATA
            decline(self._context, offer, declined.reason, str(declined), NEW_CLASSES_S if may_grow else None)
            return
        if offer.classes not in {(), self._journal.record.classes}:  # the same list keeps its open question
            learn(self._context.device, offer.classes)
        if self._must_queue(offer):
            self._queue[_subject(offer)] = offer
        else:
            self._make_next(offer)

    def _must_queue(self, offer: Offer) -> bool:
        current = self._journal.record.task
        if not _outlasts_round(offer):
            return False
        if current is None or not _outlasts_round(current.offer):
            return current is None and bool(self._queue)
        return self._waiting is None or _subject(current.offer) != _subject(offer)

    def _make_next(self, offer: Offer) -> None:
        """Put an offer into the journal, in place of a waiting one. Its deadline starts now."""
        record, task, replaced = self._journal.record, Task(offer, self._clock()), self._waiting
        precision = "" if offer.features else offer.precision  # classifiers are never broadcast
        if record.training is not None:
            precision = record.precision
        if precision != record.precision:
            self._context.link.listen(precision)
        is_rung = Method.parse(offer.method).tune  # with its own input size, and no outputs for new classes
        architecture = record.architecture if is_rung else offer.architecture
        self._journal.change(task=task, architecture=architecture, precision=precision)
        self._waiting, self._wait_until_s = task, self._monotonic()
        if replaced is not None and _outlasts_round(replaced.offer):
            self._queue.setdefault(_subject(replaced.offer), replaced.offer)
        self._queue.pop(_subject(offer), None)


def _outlasts_round(offer: Offer) -> bool:
    """Sums and scores count after their round has closed, unless they are masked for it."""
    return bool(offer.backbone) and not offer.helpers


def _subject(offer: Offer) -> tuple[str, bytes, TaskKind]:
    """Of two offers with the same subject, only the newer one is needed."""
    return offer.job, offer.backbone, kind_of(offer)
