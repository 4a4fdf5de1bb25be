"""Training tasks: IDLE → DOWNLOADING → TRAINING → ENCODING → UPLOADING.

Tasks run one at a time. An accepted offer stays in the journal until its update is in the outbox, so that it can be
resumed after a restart. A failed task is declined with a reason. `edge.daemon.local_update` does the actual work.
"""

import logging
import shutil
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Final

from edge.connection.downloads import DownloadError
from edge.daemon.classes import learn, objection
from edge.daemon.context import AgentContext, Device, Health, Models, Work
from edge.daemon.gates import first_closed
from edge.daemon.local_update import Trained, installed, make_update
from edge.daemon.tasks import TaskDeclined
from edge.daemon.uploader import Uploader
from edge.daemon.voting import objection_to_helpers
from edge.meters.base import Accuracy
from edge.storage.journal import Task
from edge.storage.lifecycle import Lifecycle
from edge.storage.outbox import Entry, OutboxFull
from edge.training.process import NO_TRAINER, TRAINABLE, can_train
from edge.training.task import TrainerError
from protocol import networks
from protocol.codec.recipe import Recipe
from protocol.errors import LocalProtocolError, RemoteProtocolError
from protocol.model.method import Method
from protocol.model.precision import parse_several
from protocol.wire.messages import REASON, Decline, DeclineReason, Offer, RoundState
from protocol.wire.tasks import TaskKind, kind_of, trains_classifier_alone
from protocol.wire.topics import check_name

log = logging.getLogger(__name__)

ROUND_STATE_WAIT_S: Final = 10.0
"""How long an offer from before a restart waits for its round's state before it is resumed anyway."""
OVERDUE_S: Final = 60.0
"""An offer from before a restart expires this long after twice its deadline, because rounds are extended once."""
ACCEPTING: Final = frozenset({"planned", "offered", "collecting", "extended", "starved"})
"""Phases of a round in which an update still counts."""
SPACE_FACTOR: Final = 4
"""A task stores four files, each at most fp32 in size: the download, the trainer's input and output, the update."""
RETRY_AFTER_S: Final = {
    DeclineReason.BUSY: 10.0,
    DeclineReason.DOWNLOAD_FAILED: 60.0,
    DeclineReason.NO_SPACE: 600.0,
    DeclineReason.TRAINING_FAILED: 600.0,
    DeclineReason.NO_DATA: 3600.0,
    DeclineReason.NO_TRAINER: 3600.0,
    DeclineReason.UNSUPPORTED: 3600.0,
}
"""Short for temporary problems, longer for those that need the user or a different offer."""
NEW_CLASSES_S: Final = 60.0
"""The retry delay if the fleet has none of the device's classes yet but can still add them."""
NO_FAULT: Final = frozenset({DeclineReason.BUSY, DeclineReason.SLEEPING, DeclineReason.THROTTLED})
"""Reasons that are not errors."""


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
        self._stopped = ""
        """The task whose training was stopped."""
        self._wait_until_s = monotonic()

    def pick_up(self) -> None:
        """Continue from the journal, after a start or a full disk."""
        task = self._journal.record.task
        if task is None:
            return
        too_old = task.left_s(self._clock()) < -task.offer.deadline_s - OVERDUE_S
        if too_old or self._uploader.holds(task.offer.task):
            self._journal.change(task=None)
        else:
            self._waiting, self._wait_until_s = task, self._monotonic() + ROUND_STATE_WAIT_S

    def on_round(self, state: RoundState) -> None:
        """Drop a waiting task whose round is over, and stop backbone training that is no longer needed."""
        self._stop_training(state)
        task = self._waiting
        if task is None or state.job != task.offer.job:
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
        if not _has_valid_names(offer):
            log.warning("device %s: offer dropped: task %r, shard %r", self._device, offer.task, offer.shard)
        elif offer.task == self._journal.record.done or self._uploader.holds(offer.task):
            self._uploader.retry_now()
        elif current is not None and current.offer.task == offer.task:
            self._journal.change(task=task)  # restarts the deadline
            if self._waiting is not None:
                self._waiting, self._wait_until_s = task, self._monotonic()
        elif current is not None and self._waiting is None:
            self._decline(offer, DeclineReason.BUSY, f"busy with task {current.offer.task}")
        elif (closed := first_closed(self._health.gates)) is not None:
            self._decline(offer, closed.reason, closed.detail, closed.retry_after_s)
        else:
            self._accept(task)

    @property
    def ready(self) -> bool:
        """Whether a task can start; the model whose classifier it trains may arrive after the offer (BF-086)."""
        task = self._waiting
        if task is None or self._monotonic() < self._wait_until_s:
            return False
        has_model = not trains_classifier_alone(task.offer) or installed(self._models, task.offer) is not None
        return has_model or task.left_s(self._clock()) <= 0

    def start(self) -> None:
        """Start the waiting task. The agent must be idle and the worker free."""
        assert self._waiting is not None
        offer, self._waiting = self._waiting.offer, None
        log.info("device %s, round %d: starts task %s at %s", self._device, offer.round, offer.task, offer.precision)
        self._context.move(Lifecycle.DOWNLOADING)
        make = partial(
            make_update, self._context.device, self._work, self._models, offer, self._left_s, self._context.post
        )
        self._context.worker.run(make, lambda future: self._finish(offer, future))

    def on_trained(self, trained: Trained) -> None:
        """Report what training found while the update is being encoded."""
        self._context.move(Lifecycle.ENCODING)
        if note := trained.energy.note:
            self._context.reporter.note = f"energy is modelled: {note}"
        report, record = trained.result.report, self._journal.record
        seen = {"own_classes": report.classes, "source": report.source or record.source}
        if seen != {name: getattr(record, name) for name in seen}:  # pictures have changed since they were counted
            self._journal.change(**seen)
            self._context.announce()
        if note != self._health.faults.get("meter", "") and self._work.meter.description.accuracy is not Accuracy.MODEL:
            self._health.faults["meter"] = note
            self._context.announce()

    def _left_s(self) -> float:
        """Return the time until the deadline, which restarts when the offer is repeated."""
        task = self._journal.record.task
        return 0.0 if task is None else task.left_s(self._clock())

    def _finish(self, offer: Offer, future: Future[Entry]) -> None:
        try:
            entry = future.result()
        except TaskDeclined as error:
            self._fail(offer, error.reason, error)
        except DownloadError as error:
            self._fail(offer, DeclineReason.DOWNLOAD_FAILED, error)
        except TrainerError as error:
            if self._stopped == offer.task:
                log.info("device %s, round %d: the round is over, training stops", self._device, offer.round)
                self._context.move(Lifecycle.IDLE, task=None)
            else:
                self._fail(offer, DeclineReason.TRAINING_FAILED, error)
        except (OutboxFull, OSError) as error:
            self._fail(offer, DeclineReason.NO_SPACE, error)
        except Exception as error:  # a library error; the task would fail again after a restart
            log.exception("device %s, round %d", self._device, offer.round)
            self._fail(offer, DeclineReason.TRAINING_FAILED, error)
        else:
            self._uploader.start(entry)

    def _accept(self, task: Task) -> None:
        offer = task.offer
        try:
            check_offer(self._context.device, self._work.folder, offer)
        except TaskDeclined as declined:
            may_grow = offer.backbone and declined.reason is DeclineReason.NO_DATA
            self._decline(offer, declined.reason, str(declined), NEW_CLASSES_S if may_grow else None)
            return
        precision = "" if offer.features else offer.precision  # classifiers are never broadcast
        if precision != self._journal.record.precision:
            self._context.link.listen(precision)
        if offer.classes not in {(), self._journal.record.classes}:  # the same list keeps its open question
            learn(self._context.device, offer.classes)
        is_rung = Method.parse(offer.method).tune  # with its own input size, and no outputs for new classes
        architecture = self._journal.record.architecture if is_rung else offer.architecture
        self._journal.change(task=task, architecture=architecture, precision=precision)
        self._waiting, self._wait_until_s = task, self._monotonic()

    def _fail(self, offer: Offer, reason: DeclineReason, error: Exception) -> None:
        self._decline(offer, reason, str(error))
        self._context.reporter.note = str(error)
        self._context.move(Lifecycle.IDLE, task=None)

    def _decline(self, offer: Offer, reason: DeclineReason, detail: str, retry_after_s: float | None = None) -> None:
        level = logging.WARNING if reason in NO_FAULT else logging.ERROR
        log.log(level, "device %s, round %d: declined (%s): %s", self._device, offer.round, reason, detail)
        after_s = RETRY_AFTER_S[reason] if retry_after_s is None else retry_after_s
        self._context.decline(offer.round, Decline(offer.task, reason, detail[: REASON.limit], after_s))


def check_offer(device: Device, work_folder: Path, offer: Offer) -> None:
    """Raise TaskDeclined if this device cannot do the task."""
    try:
        table = networks.parse(offer.architecture).digest
        Recipe.parse(offer.recipe)
        Method.parse(offer.method)
        unknown = {str(precision) for precision in parse_several(offer.precision)}.difference(TRAINABLE)
    except RemoteProtocolError as error:
        raise TaskDeclined(DeclineReason.UNSUPPORTED, str(error)) from error
    if offer.table not in {b"", table}:
        detail = (
            f"the layers of {offer.architecture} differ on this device: table {table.hex()[:12]}, expected"
            f" {offer.table.hex()[:12]}; one of the two sides needs an update"
        )
        raise TaskDeclined(DeclineReason.UNSUPPORTED, detail)
    if unknown:
        detail = f"precision {min(unknown)!r}: this device trains {', '.join(TRAINABLE)}"
        raise TaskDeclined(DeclineReason.UNSUPPORTED, detail)
    if device.config.data is None:
        raise TaskDeclined(DeclineReason.NO_DATA, "no pictures configured (data)")
    if detail := objection_to_helpers(offer, device.topics.fleet, device.config.helpers):
        raise TaskDeclined(DeclineReason.UNSUPPORTED, detail)
    if detail := objection(device.config, device.journal.record, offer):
        raise TaskDeclined(DeclineReason.NO_DATA, detail)
    if not (offer.features or can_train(offer.method)):
        raise TaskDeclined(DeclineReason.NO_TRAINER, NO_TRAINER)
    free_bytes, needed_bytes = shutil.disk_usage(work_folder).free, SPACE_FACTOR * offer.base_bytes
    if free_bytes < needed_bytes:
        detail = f"{free_bytes} bytes free in {work_folder}, expected {needed_bytes}"
        raise TaskDeclined(DeclineReason.NO_SPACE, detail)


def _has_valid_names(offer: Offer) -> bool:
    """Whether task and shard are single segments of a topic; the task also names a file."""
    try:
        check_name(offer.task, "task")
        check_name(offer.shard, "shard")
    except LocalProtocolError:
        return False
    return True
