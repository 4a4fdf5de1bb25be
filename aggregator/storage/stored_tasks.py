"""A job's tasks, and their answers: the updates of devices, and the sums of leaves."""

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from sqlalchemy import Row, Select, case, exists, func, select, update

from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.queries import as_dict, as_list, as_rows, as_set, once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_devices import IS_MEMBER, has_capability
from bitfleet.aggregator.storage.stored_rounds import IS_ROUND_OF_UPDATE, IS_TUNING
from bitfleet.aggregator.storage.tables import Device, LeafSum, PrunedUpdates, Round, RoundCode, Task, TaskState, Update
from bitfleet.protocol.errors import Refusal
from bitfleet.protocol.wire.messages import EnergySource
from bitfleet.protocol.wire.tasks import BACKGROUND, ENDS_EARLY, SAVING_ENERGY, VALIDATION_ACCURACY

OPEN_TASKS: Final = frozenset({TaskState.OFFERED, TaskState.UPLOADING})
_TUNING: Final = select(Round.number).where(IS_TUNING)
_IS_UNMERGED: Final = (
    Update.accepted & Update.merged.is_(None) & exists().where(Device.id == Update.device, Device.quarantined == "")
)
_IS_UNMERGED_SUM: Final = LeafSum.merged.is_(None) & (LeafSum.digest != "")


class OpenTask(NamedTuple):
    """A task without an answer. From `kind` on, the fields are those of its round."""

    id: str
    device: str
    round: int
    state: TaskState
    offered_at: float
    kind: str
    opened_at: float
    closed_at: float | None
    ending: str
    summed_backbone: str
    scored_backbone: str


_OPEN: Final = (
    select(Task.id, Task.device, Task.round, Task.state, Task.offered_at)
    .add_columns(Round.kind, Round.opened_at, Round.closed_at, Round.ending)
    .add_columns(columns.ROUND_BACKBONE, columns.ROUND_SCORED)
    .join(Round)
    .where(Task.state.in_(OPEN_TASKS))
)


@once_per_reading
def open_tasks(session: JobSession, device: str | None = None) -> list[OpenTask]:
    rows = _OPEN if device is None else _OPEN.where(Task.device == device)
    return sorted(map(OpenTask._make, session.execute(rows)), key=lambda task: (task.round, task.device))


@as_rows
def owing_devices(rounds: tuple[int, ...]) -> Select[str, str, bool]:
    """For each open task of these rounds, return its device's name and status, and if it trains in the background."""
    rows = select(Device.id, Device.status, has_capability(BACKGROUND)).join(Task, Task.device == Device.id)
    return rows.where(Task.round.in_(rounds), Task.state.in_(OPEN_TASKS))


@as_list
def saving_energy(rounds: tuple[int, ...]) -> Select[Task]:
    """List the tasks of these rounds that are paused for energy, on devices that could end them early instead."""
    rows = select(Task).join(Device).where(Task.round.in_(rounds), Task.state.in_(OPEN_TASKS))
    return rows.where(columns.TASK == Task.id, columns.NOTE.startswith(SAVING_ENERGY), has_capability(ENDS_EARLY))


def progress_notes(session: JobSession, tasks: Collection[OpenTask]) -> dict[str, str]:
    """Return what devices report about their work on these tasks, such as a pause."""
    rows = select(Device.id, columns.NOTE).where(Device.id.in_([task.device for task in tasks]), columns.NOTE != "")
    rows = rows.where(columns.TASK.in_([task.id for task in tasks]))
    return dict(session.execute(rows.order_by(Device.id)).all()) if tasks else {}


@as_rows
def declined_tasks(rounds: tuple[int, ...]) -> Select[str, str, float]:
    """For each declined task of these rounds, return its device, its note and the device's `retry_at`."""
    rows = select(Task.device, Task.note, Device.retry_at).join(Device).order_by(Task.device)
    return rows.where(Task.round.in_(rounds), Task.state == TaskState.DECLINED)


def last_tuning_note(session: JobSession, device: str) -> str:
    notes = select(Task.note).where(Task.device == device, Task.round.in_(_TUNING))
    return session.scalar(notes.order_by(Task.round.desc()).limit(1)) or ""


# --- updates ---


def count_unmerged(session: JobSession, rounds: tuple[int, ...]) -> int:
    """Count the updates of these rounds that await merging, including those in the sums of leaves."""
    own = session.scalar(select(func.count()).select_from(Update).where(Update.round.in_(rounds), _IS_UNMERGED)) or 0
    return own + sum(session.scalars(select(LeafSum.updates).where(LeafSum.round.in_(rounds), _IS_UNMERGED_SUM)))


@as_rows
def late_scores() -> Select[str, str]:
    """Return the backbone and the digest of each score that awaits merging."""
    scored = select(columns.ROUND_SCORED).where(IS_ROUND_OF_UPDATE).scalar_subquery()
    return select(scored, Update.digest).where(_IS_UNMERGED, scored != "")


def is_score_for(backbone: str) -> columns.Condition:
    return exists().where(IS_ROUND_OF_UPDATE, columns.ROUND_SCORED == backbone)


class ScoreTask(NamedTuple):
    """What a score was measured on. Reporting the `validation_accuracy` is optional (BF-155)."""

    version: int
    source: str
    validation_accuracy: float | None


def merged_scores(session: JobSession, number: int) -> dict[str, ScoreTask]:
    """Describe the scores that a round merges, by task."""
    accuracy = case((has_capability(VALIDATION_ACCURACY), Update.accuracy))
    rows = (
        select(Update.task, Round.base_version, Task.source, accuracy)
        .select_from(Update)
        .join(Round, IS_ROUND_OF_UPDATE)
    )
    rows = rows.join(Task, Task.id == Update.task).join(Device, Device.id == Update.device)
    rows = rows.where(Update.merged == number)
    return {task: ScoreTask._make(rest) for task, *rest in session.execute(rows)}


def merged_losses(session: JobSession, number: int) -> list[float]:
    tables = Update, LeafSum
    return [loss for table in tables for loss in session.scalars(select(table.loss).filter_by(merged=number))]


@as_dict
def accepted_digests(number: int) -> Select[str, str]:
    """Return a round's accepted updates, by device."""
    return select(Update.device, Update.digest).where(Update.round == number, Update.accepted)


def best_energy_sample(session: JobSession, device: str) -> Row[Update, Task] | None:
    """Return a device's newest update with its task, preferring one whose energy was measured."""
    trained = select(Update, Task).join(Task, Task.id == Update.task).where(Update.device == device)
    trained = trained.where(Update.accepted, Update.samples > 0)
    by_meter = Update.energy_source == EnergySource.MEASURED.value
    return session.execute(trained.order_by(by_meter.desc(), Update.received_at.desc()).limit(1)).first()


def jobs_with_updates(session: JobSession, device: str) -> set[str]:
    """Name the jobs that a device has worked for, in a session of the whole fleet."""
    queries = (select(table.job).where(table.device == device).distinct() for table in (Update, PrunedUpdates))
    return {job for query in queries for job in session.scalars(query)}


def first_taught(session: JobSession, devices: Collection[str], after: float) -> int | None:
    """Return the round of the devices' first sums or training after a time. 0 if that round may have been deleted."""
    pruned = select(PrunedUpdates).filter_by(refusal="").where(PrunedUpdates.last_at > after)
    if session.scalar(pruned.where(PrunedUpdates.device.in_(devices)).limit(1)) is not None:
        return 0
    rounds = select(Update.round).join(Round, IS_ROUND_OF_UPDATE).where(Round.kind != RoundCode.SCORE)
    rounds = rounds.where(Update.device.in_(devices), Update.accepted, Update.received_at > after)
    return session.scalar(rounds.order_by(Update.round).limit(1))


@as_list
def rounds_that_merged(device: str, *kinds: RoundCode) -> Select[int]:
    """List the rounds of these kinds that have merged an update of a device, oldest first."""
    merged = select(Update.merged).where(Update.device == device)
    rounds = select(Round.number).where(Round.kind.in_(kinds), Round.number.in_(merged))
    return rounds.order_by(Round.number)


@as_set
def devices_merged_in(numbers: tuple[int, ...]) -> Select[str]:
    return select(Update.device).where(Update.merged.in_(numbers))


@as_set
def merged_without(numbers: tuple[int, ...], capability: str) -> Select[str]:
    """Name the members that have an update in these rounds, and do not list a capability."""
    merged = select(Update.device).where(Update.merged.in_(numbers))
    return select(Device.id).where(IS_MEMBER, ~has_capability(capability), Device.id.in_(merged))


@as_list
def users_not_merged_in(rung: str, numbers: tuple[int, ...]) -> Select[str]:
    """List the members with pictures that are assigned a rung, and have no update in these rounds."""
    merged = select(Update.device).where(Update.merged.in_(numbers))
    users = select(Device.id).where(IS_MEMBER, Device.precision == rung, columns.HAS_SAMPLES)
    return users.where(Device.id.not_in(merged)).order_by(Device.id)


def reject_unmerged(session: JobSession, device: str, reason: str) -> None:
    """Reject a device's fine-tuned layers and scores that a later round would merge."""
    may_merge = Update.round.in_(select(Round.number).where(Round.kind.in_([RoundCode.TUNE, RoundCode.SCORE])))
    unmerged = update(Update).where(Update.device == device, Update.accepted, may_merge, Update.merged.is_(None))
    session.execute(unmerged.values(accepted=False, refusal=Refusal.REVOKED.value, reason=reason))


# --- sums of leaves ---


@as_list
def leaf_sums(rounds: tuple[int, ...]) -> Select[LeafSum]:
    return select(LeafSum).where(LeafSum.round.in_(rounds))


def merged_leaf_sums(session: JobSession, rounds: Collection[int]) -> Sequence[LeafSum]:
    return session.scalars(select(LeafSum).where(LeafSum.merged.in_(rounds), LeafSum.updates > 0)).all()


def leaf_scores(session: JobSession, version: int) -> Sequence[LeafSum]:
    rounds = select(Round.number).where(Round.kind == RoundCode.SCORE, Round.number > version)
    return leaf_sums(session, tuple(session.scalars(rounds.where(Round.base_version == version))))


def has_later_total(session: JobSession, received: LeafSum) -> bool:
    """Whether the leaf has already sent feature sums for the same backbone in a later round."""
    backbone = session.scalar(select(columns.ROUND_BACKBONE).where(Round.number == received.round))
    later = select(Round.number).where(Round.number > received.round, columns.ROUND_BACKBONE == backbone)
    return bool(session.scalar(select(LeafSum.round).where(LeafSum.leaf == received.leaf, LeafSum.round.in_(later))))


@as_set
def tuning_with_leaf_sums() -> Select[int]:
    """Return the rounds of fine-tuning in which a leaf's sum awaits merging."""
    return select(LeafSum.round).where(_IS_UNMERGED_SUM, LeafSum.round.in_(_TUNING))


def discard_leaf_sums(session: JobSession, rounds: Collection[int]) -> None:
    session.execute(update(LeafSum).where(LeafSum.round.in_(rounds), _IS_UNMERGED_SUM).values(digest=""))
