"""Training tasks: IDLE → DOWNLOADING → TRAINING → ENCODING → UPLOADING.

Tasks run one at a time. An accepted offer stays in the journal until its update is in the outbox, so that it can be
resumed after a restart. Sums and scores queue behind it, in memory, because the aggregator repeats their offers.
A failed task is declined with a reason. `edge.agent.policy` decides, and `edge.agent.local_update` does the work.
"""

import logging
import time
from concurrent.futures import Future
from functools import partial
from typing import Final

from bitfleet.edge.agent import policy
from bitfleet.edge.agent.classes import learn
from bitfleet.edge.agent.context import AgentContext, Health, Models, Work
from bitfleet.edge.agent.gates import first_closed
from bitfleet.edge.agent.local_update import Trained, installed, make_update
from bitfleet.edge.agent.offers import RETRY_AFTER_S, can_resume, check_offer, decline, decline_for_energy, reason_for
from bitfleet.edge.agent.policy import (
    Admission,
    Course,
    Run,
    Subject,
    Tasks,
    admit,
    in_the_way,
    is_over,
    labelled_in,
    outlasts_round,
    postpones_flips,
    steer,
    subject,
)
from bitfleet.edge.agent.tasks import TaskDeclined
from bitfleet.edge.agent.uploader import Uploader
from bitfleet.edge.storage.journal import Lifecycle, Task
from bitfleet.edge.storage.outbox import Entry
from bitfleet.edge.training.task import TrainerError
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.wire.messages import DeclineReason, Offer, RoundState
from bitfleet.protocol.wire.tasks import is_tuning, trains_classifier_alone

log = logging.getLogger(__name__)

ROUND_STATE_WAIT_S: Final = 10.0
"""How long an offer from before a restart waits for its round's state before it is resumed anyway."""
DEADLINE_FACTOR: Final = 2.0
"""The training timeout as a multiple of the time until the deadline. The aggregator extends a round once."""
MIN_TIMEOUT_S: Final = 60.0
NEW_CLASSES_S: Final = 60.0
"""The retry delay if the fleet has none of the device's classes yet but can still add them."""
FEATURES_RETRY_S: Final = 5.0
"""The retry delay after sums or a score have failed. Labels wait for it, so it starts short, and doubles each time."""


class TrainingTasks:
    """Accepts or declines offers, and carries out the accepted one."""

    def __init__(self, context: AgentContext, work: Work, models: Models, health: Health, uploader: Uploader) -> None:
        self._context = context
        self._uploader = uploader
        self._work = work
        self._models = models
        self._health = health
        self._device = context.device.name
        self._journal = context.journal
        self._waiting: Task | None = None
        self._queue: dict[Subject, Offer] = {}
        self._features_retry_s = FEATURES_RETRY_S
        self._stopped = ""
        """The task whose training was stopped."""
        self._course = Course.GO_ON
        self._accepted_j_per_day = 0.0
        self._rounds = dict[str, RoundState]()
        self._wait_until_s = time.monotonic()

    def pick_up(self) -> None:
        """Continue from the journal, after a start or a full disk."""
        task = self._journal.record.task
        if task is None:
            return
        if not can_resume(self._context.device, task, time.time()) or self._uploader.holds(task.offer.task):
            self._journal.change(task=None)
            self._waiting = None
        elif outlasts_round(task.offer):
            self._waiting = task
        else:
            self._waiting, self._wait_until_s = task, time.monotonic() + ROUND_STATE_WAIT_S

    def on_round(self, state: RoundState) -> None:
        """Drop a waiting task whose round is over, and stop backbone training that is no longer needed."""
        self._rounds[state.job] = state
        task = self._journal.record.task
        if task is None:
            return
        offer = task.offer
        if not is_over(offer, state):
            if (state.job, state.round) == (offer.job, offer.round):
                self._wait_until_s = time.monotonic()
        elif self._waiting is not None:
            log.info("device %s, round %d: the round is over, its task is dropped", self._device, offer.round)
            self._journal.change(task=None)
            self._waiting = None
        elif self._context.lifecycle is Lifecycle.TRAINING and is_tuning(offer):  # it is never merged late
            self._stopped = offer.task
            self._work.trainer.stop()

    @property
    def accepted(self) -> Tasks:
        record = self._journal.record
        return Tasks(
            current=record.task.offer if record.task else None,
            has_started=self._waiting is None,
            has_queue=bool(self._queue),
            training=record.training.offer if record.training else None,
        )

    def on_offer(self, offer: Offer) -> None:
        tasks = self.accepted
        closed = first_closed(self._health.gates_for(offer))
        is_done = offer.task == self._journal.record.done or self._uploader.holds(offer.task)
        match admit(offer, tasks, self._health.budgeting.energy, is_done=is_done, is_gated=closed is not None):
            case Admission.RESEND:
                self._uploader.retry_now()
            case Admission.RENEW:
                self._journal.change(task=Task(offer, time.time()))
                if self._waiting is not None:
                    self._waiting = self._journal.record.task
                    self._wait_until_s = time.monotonic()
            case Admission.BUSY if other := in_the_way(offer, tasks):
                decline(self._context, offer, DeclineReason.BUSY, f"busy with task {other.task}")
            case Admission.GATED if closed:
                decline(self._context, offer, closed.reason, closed.detail, closed.retry_after_s)
            case Admission.NO_ENERGY:
                decline_for_energy(self._context, offer, self._health.budgeting.energy)
            case admission:
                self._accept(offer, admission)

    def steer(self, *, has_new_rung: bool = False) -> None:
        """End the running task early if its energy is gone, or if its flips hold up a rung."""
        task = self._journal.record.task
        if task is None or self._context.lifecycle is not Lifecycle.TRAINING:
            return
        if self._course is Course.GO_ON:
            run = Run(task.offer, self._accepted_j_per_day, self._context.reporter.progress)
            self._course = steer(run, self._health.budgeting.energy)
        is_in_the_way = postpones_flips(task.offer, self._queue.values(), has_new_rung=has_new_rung)
        if self._course is Course.STOP:
            self._work.trainer.stop()
        elif self._course is Course.FINISH or is_in_the_way:
            self._work.trainer.finish_early()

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
        if time.monotonic() < self._wait_until_s or not (may_train or task.offer.backbone):
            return False
        has_model = not trains_classifier_alone(task.offer) or installed(self._models, task.offer) is not None
        return has_model or task.left_s(time.time()) <= 0

    def start(self) -> None:
        """Start the waiting task. The agent must be idle and the worker free."""
        if self._waiting is None:
            self._make_next(next(iter(self._queue.values())))
        assert self._waiting is not None
        offer = self._waiting.offer
        self._waiting = None
        energy = self._health.budgeting.energy
        if not policy.can_pay(policy.payment_for_task(offer, energy), energy, has_begun=True):
            decline_for_energy(self._context, offer, self._health.budgeting.energy)
            self._journal.change(task=None)
            return
        self._course = Course.GO_ON
        self._accepted_j_per_day = energy.training_j_per_day
        log.info("device %s, round %d: starts task %s at %s", self._device, offer.round, offer.task, offer.precision)
        self._context.move(Lifecycle.DOWNLOADING)
        make = partial(
            make_update,
            self._context.device,
            self._work,
            self._models,
            offer,
            self._timeout_s,
            self._context.post,
            lacks_energy=energy.is_lacking,
        )
        self._context.worker.run(make, lambda future: self._finish(offer, future))

    def on_trained(self, trained: Trained) -> None:
        """Report what training found while the update is being encoded."""
        self._context.move(Lifecycle.ENCODING)
        report = trained.result.report
        record = self._journal.record
        seen = {"own_classes": report.classes, "source": report.source or record.source}
        if seen != {name: getattr(record, name) for name in seen}:  # pictures have changed since they were counted
            self._journal.change(**seen)
            self._context.announce()
        self._context.report_meter(self._health, self._work.meter, trained.energy)
        self._context.report_trainer(self._health, trained.trainer_problem)

    def _timeout_s(self) -> float:
        """Derive the trainer's time limit from the deadline, which restarts when the offer is repeated."""
        task = self._journal.record.task
        left_s = 0.0 if task is None else task.left_s(time.time())
        return max(MIN_TIMEOUT_S, DEADLINE_FACTOR * left_s)

    def _finish(self, offer: Offer, future: Future[Entry]) -> None:
        error = future.exception()
        if error is None:
            self._features_retry_s = FEATURES_RETRY_S
            first = labelled_in(offer, self._rounds.get(offer.job), self._journal.record.labelled_in)
            self._journal.note(labelled_in=first)
            self._uploader.start(future.result())
        elif isinstance(error, TrainerError) and self._course is Course.STOP:
            decline_for_energy(self._context, offer, self._health.budgeting.energy)
            self._context.move(Lifecycle.IDLE, task=None)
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

    def _accept(self, offer: Offer, admission: Admission) -> None:
        try:
            check_offer(self._context.device, self._work.folder, offer)
        except TaskDeclined as declined:
            may_grow = offer.backbone and declined.reason is DeclineReason.NO_DATA
            decline(self._context, offer, declined.reason, str(declined), NEW_CLASSES_S if may_grow else None)
            return
        record = self._journal.record
        if offer.classes:  # a list of the same length has only hidden the names of removed classes
            learn(
                self._context.device,
                offer.classes,
                record.question if len(offer.classes) == len(record.classes) else "",
            )
        if admission is Admission.QUEUE:
            self._queue[subject(offer)] = offer
        else:
            self._make_next(offer)

    def _make_next(self, offer: Offer) -> None:
        """Put an offer into the journal, in place of a waiting one. Its deadline starts now."""
        record = self._journal.record
        task = Task(offer, time.time())
        replaced = self._waiting
        precision = "" if offer.features else offer.precision  # classifiers are never broadcast
        if record.training is not None:
            precision = record.precision
        if precision != record.precision:
            self._context.link.listen(precision)
        is_rung = Method.parse(offer.method).tune  # with its own input size, and no outputs for new classes
        architecture = record.architecture if is_rung else offer.architecture
        self._journal.change(task=task, architecture=architecture, precision=precision)
        self._waiting, self._wait_until_s = task, time.monotonic()
        if replaced is not None and outlasts_round(replaced.offer):
            self._queue.setdefault(subject(replaced.offer), replaced.offer)
        self._queue.pop(subject(offer), None)
