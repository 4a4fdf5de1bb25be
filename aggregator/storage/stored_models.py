"""A job's versions, and the stored files that its rows name. `aggregator.models.versions` has the versions in use."""

from collections.abc import Collection, Sequence
from typing import Final

from sqlalchemy import Select, bindparam, delete, func, select

from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.queries import OWN_JOB, as_first, as_list, as_rows, once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.tables import (
    MASKED,
    BackboneScores,
    Bundle,
    Device,
    DeviceSums,
    Export,
    MaskSum,
    Model,
    QuantizedBackbone,
    Round,
    Task,
    Update,
)


@as_list
def job_names() -> Select[str]:
    """Name all jobs that have a model, in a session of the whole fleet."""
    return select(Model.job).distinct()


@as_list
def newest_versions(count: int | None, *, only_released: bool = False) -> Select[Model]:
    rows = select(Model).order_by(Model.version.desc()).limit(count)
    return rows.where(Model.released) if only_released else rows


@as_list
def newest_with_files(count: int) -> Select[Model]:
    exported = select(Export.version).distinct().order_by(Export.version.desc()).limit(count)
    return select(Model).where(Model.version.in_(exported))


@as_first
def newest_with_file(digest: str) -> Select[int]:
    return select(func.max(Export.version)).where(Export.job == OWN_JOB, Export.digest == digest)


@as_first
def released_before(rung: str, version: int) -> Select[int]:
    """Return the version that a rung had in use when another was made."""
    released = select(func.max(Model.version)).where(Model.job == OWN_JOB, Model.released, Model.rung == rung)
    return released.where(Model.version < version)


@as_first
def validated_before(rung: str, version: int) -> Select[Model]:
    """Return a rung's last release before a version that has an accuracy on the devices' pictures."""
    is_validated = Model.accuracies["validated"]["basis"].as_string().is_not(None)
    released = select(Model).where(Model.job == OWN_JOB, Model.released, Model.rung == rung, is_validated)
    return released.where(Model.version < version).order_by(Model.version.desc()).limit(1)


@as_first
def released_with(held_out: str) -> Select[Model]:
    """Return the newest released version that has these held-out classifiers."""
    rows = select(Model).where(Model.held_out == held_out, Model.released)
    return rows.order_by(Model.version.desc()).limit(1)


@as_first
def newest_without_classes(backbone: str) -> Select[Model]:
    return select(Model).where(Model.backbone == backbone, Model.held_out == "").order_by(Model.version.desc()).limit(1)


def was_released(session: JobSession, backbone: str) -> bool:
    return session.scalar(select(Model.version).where(Model.released, Model.backbone == backbone).limit(1)) is not None


@as_first
def first_released(backbone: str) -> Select[Model]:
    return select(Model).where(Model.backbone == backbone, Model.released).order_by(Model.version).limit(1)


@once_per_reading
def backbone_made_at(session: JobSession, backbone: str) -> float:
    first = select(Model.made_at).where(Model.backbone == backbone).order_by(Model.version).limit(1)
    return session.scalar(first) or 0.0


def file_accuracies(session: JobSession) -> list[tuple[str, float]]:
    """List the precision and accuracy of each file that was evaluated, newest first."""
    rows = select(Export.precision, Export.accuracy).where(Export.accuracy.is_not(None)).order_by(Export.version.desc())
    return [(precision, accuracy or 0.0) for precision, accuracy in session.execute(rows)]


def delete_quantized(session: JobSession, backbone: str, rung: str) -> None:
    session.execute(delete(QuantizedBackbone).filter_by(backbone=backbone, precision=rung))


def delete_other_backbones(session: JobSession, kept: Collection[str]) -> None:
    """Delete the sums and quantized weights of all backbones but these."""
    for table in (DeviceSums, QuantizedBackbone):
        session.execute(delete(table).where(table.backbone.not_in(kept)))


def delete_other_scores(session: JobSession, kept: Collection[str]) -> None:
    session.execute(delete(BackboneScores).where(BackboneScores.backbone.not_in(kept)))


# --- the files that rows refer to, from which `aggregator.health.maintenance.retention` decides what stays ---

_MOST_PARAMETERS: Final = 1000
"""Databases limit them, and a fleet may keep all of its versions."""
_EXPORTS: Final = select(Export.version, Export.digest)
_EXPORTS_OF: Final = _EXPORTS.where(Export.version.in_(bindparam("versions", expanding=True)))
_MEMORIES: Final = select(Round.memory).where(Round.number.in_(bindparam("rounds", expanding=True)))
_MASKS: Final = select(MaskSum.digest).filter_by(
    job=bindparam("job"), round=bindparam("round"), device_set=bindparam("device_set")
)


def files_of_sums(session: JobSession, *, only_intact: bool = False) -> set[str]:
    return {digest for row in _of_sums(session, only_intact=only_intact) for digest in row if digest}


@as_rows
def _of_sums(*, only_intact: bool) -> Select[str, str, str, str]:
    accepted = DeviceSums.accepted_digest, DeviceSums.accepted_plain_digest
    rows = select(DeviceSums.digest, DeviceSums.plain_digest, *accepted).where(~DeviceSums.digest.startswith(MASKED))
    return rows.where(~DeviceSums.is_damaged) if only_intact else rows


@as_list
def files_of_quantized() -> Select[str]:
    return select(QuantizedBackbone.digest)


@as_list
def files_of_agents() -> Select[str]:
    return select(Bundle.digest)


@as_list
def files_of_running_models() -> Select[str]:
    running = select(Device.model_digest).where(~Device.revoked, Device.model_digest != "")
    return running.distinct()


def files_of_exports(session: JobSession, versions: Collection[int]) -> dict[int, list[str]]:
    by_version = {version: list[str]() for version in versions}
    rows = _EXPORTS_OF if len(versions) <= _MOST_PARAMETERS else _EXPORTS
    for version, digest in session.read(rows, {"versions": list(versions)}):
        by_version.setdefault(version, []).append(digest)
    return by_version


def files_of_memories(session: JobSession, rounds: Collection[int]) -> Sequence[str]:
    return session.read(_MEMORIES, {"rounds": list(rounds)}).scalars().all()


def files_of_masks(session: JobSession, row: Round) -> Sequence[str]:
    """List the helpers' answers to the round's latest requests."""
    return session.read(_MASKS, {"job": row.job, "round": row.number, "device_set": row.device_set}).scalars().all()


@as_list
def files_of_bases(number: int) -> Select[str]:
    """List the base models of a round's tasks, and of all open tasks."""
    bases = select(Task.base).where((Task.round == number) | Task.state.in_(OPEN_TASKS))
    return bases.distinct()


def files_of_updates(session: JobSession, rounds: Collection[int]) -> Sequence[str]:
    return session.scalars(select(Update.digest).where(Update.round.in_(rounds))).all()


def files_of_merge(session: JobSession, number: int, may_wait: columns.Condition | None) -> Sequence[str]:
    """List the updates that a round merges, and those that may wait for a merge: by default, all of its own."""
    is_waiting = Update.round == number if may_wait is None else may_wait
    return session.scalars(select(Update.digest).where((Update.merged == number) | is_waiting)).all()
