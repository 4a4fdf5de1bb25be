"""Checks whether the device can do an offered task, and declines those that it cannot do or that fail."""

import logging
import shutil
from pathlib import Path
from typing import Final

from bitfleet.edge.agent.classes import objection
from bitfleet.edge.agent.context import AgentContext, Device
from bitfleet.edge.agent.policy import Energy, energy_retry_s
from bitfleet.edge.agent.tasks import TaskDeclined, objection_to_helpers
from bitfleet.edge.connection.downloads import DownloadError
from bitfleet.edge.storage.journal import Task
from bitfleet.edge.storage.outbox import OutboxFull
from bitfleet.edge.training.process import NO_TRAINER, TRAINABLE, can_train
from bitfleet.edge.training.task import TrainerError
from bitfleet.protocol import networks, plugins
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import LocalProtocolError, RemoteProtocolError
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import parse_several
from bitfleet.protocol.wire.messages import REASON, Decline, DeclineReason, Offer
from bitfleet.protocol.wire.topics import check_name

log = logging.getLogger(__name__)

OVERDUE_S: Final = 60.0
"""An offer from before a restart expires this long after twice its deadline, because rounds are extended once."""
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
FULL_DISK_RETRY_S: Final = 20.0
"""While the disk is full, an offer is declined before any work is done, so asking again is cheap."""
NO_FAULT: Final = frozenset({DeclineReason.BUSY, DeclineReason.SLEEPING, DeclineReason.THROTTLED})
"""Reasons that are not errors."""
_OF_FULL_DISK: Final = frozenset({DeclineReason.NO_SPACE, DeclineReason.DOWNLOAD_FAILED, DeclineReason.TRAINING_FAILED})
"""What a task fails with, depending on the step at which the disk fills up."""


def check_offer(device: Device, work_folder: Path, offer: Offer) -> None:
    """Raise TaskDeclined if this device cannot do the task."""
    try:
        table = networks.parse(offer.architecture).digest
        recipe = Recipe.parse(offer.recipe)
        Method.parse(offer.method)
        unknown = {str(precision) for precision in parse_several(offer.precision)}.difference(TRAINABLE)
    except RemoteProtocolError as error:
        raise TaskDeclined(DeclineReason.UNSUPPORTED, str(error)) from error
    if recipe.is_plugin and (detail := plugins.why_missing(plugins.Kind.CODEC, recipe.quantizer)):
        raise TaskDeclined(DeclineReason.UNSUPPORTED, detail)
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
    if detail := _objection_to_space(work_folder, offer):
        raise TaskDeclined(DeclineReason.NO_SPACE, detail)


def _objection_to_space(folder: Path, offer: Offer) -> str:
    free_bytes = shutil.disk_usage(folder).free
    needed_bytes = SPACE_FACTOR * offer.base_bytes
    return f"{free_bytes} bytes free in {folder}, expected {needed_bytes}" if free_bytes < needed_bytes else ""


def has_valid_names(offer: Offer) -> bool:
    """Whether task and shard are single segments of a topic; the task also names a file."""
    try:
        check_name(offer.task, "task")
        check_name(offer.shard, "shard")
    except LocalProtocolError:
        return False
    return True


def can_resume(device: Device, task: Task, now: float) -> bool:
    """Whether a task from before a restart is recent enough, and the device still has a picture folder."""
    return device.config.data is not None and task.left_s(now) >= -task.offer.deadline_s - OVERDUE_S


def reason_for(device: str, offer: Offer, error: BaseException) -> DeclineReason:
    """Return the reason with which to decline a task that has raised `error`. Logs an unexpected error."""
    match error:
        case TaskDeclined():
            return error.reason
        case DownloadError():
            return DeclineReason.DOWNLOAD_FAILED
        case TrainerError():
            return DeclineReason.TRAINING_FAILED
        case OutboxFull() | OSError():
            return DeclineReason.NO_SPACE
    log.error("device %s, round %d", device, offer.round, exc_info=error)
    return DeclineReason.TRAINING_FAILED  # a library error; the task would fail again after a restart


def decline(
    context: AgentContext, offer: Offer, reason: DeclineReason, detail: str, retry_after_s: float | None = None
) -> None:
    level = logging.WARNING if reason in NO_FAULT else logging.ERROR
    log.log(level, "device %s, round %d: declined (%s): %s", context.device.name, offer.round, reason, detail)
    after_s = RETRY_AFTER_S[reason] if retry_after_s is None else retry_after_s
    if reason in _OF_FULL_DISK and _objection_to_space(context.device.config.state_dir, offer):
        after_s = min(after_s, FULL_DISK_RETRY_S)
    lacks_codec = not set(plugins.SETTING.findall(offer.recipe)) <= set(plugins.codec_stages())
    if lacks_codec and reason not in NO_FAULT:
        after_s = min(after_s, RETRY_AFTER_S[DeclineReason.BUSY])
    context.decline(offer.round, Decline(offer.task, reason, detail[: REASON.limit], after_s))
    if lacks_codec:
        context.announce()  # a birth without the codec makes the next offer use the default


def decline_for_energy(context: AgentContext, offer: Offer, energy: Energy) -> None:
    retry_s = energy_retry_s(offer, energy)
    decline(context, offer, DeclineReason.THROTTLED, "its budget leaves no energy for this now", retry_s)
