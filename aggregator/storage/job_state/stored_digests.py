"""The files that rows refer to, from which `aggregator.health.maintenance.retention` decides what stays."""

from collections.abc import Collection, Sequence
from typing import Final

from sqlalchemy import Select, bindparam, select

from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.job_state.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.queries import as_list, as_rows
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import (
    MASKED,
    Bundle,
    Device,
    DeviceSums,
    Export,
    MaskSum,
    QuantizedBackbone,
    Round,
    Task,
    Update,
)

_MOST_PARAMETERS: Final = 1000
"""Databases limit them, and a fleet may keep all of its versions."""
_EXPORTS: Final = select(Export.version, Export.digest)
_EXPORTS_OF: Final = _EXPORTS.where(Export.version.in_(bindparam("versions", expanding=True)))
_MEMORIES: Final = select(Round.memory).where(Round.number.in_(bindparam("rounds", expanding=True)))
_MASKS: Final = select(MaskSum.digest).filter_by(
    job=bindparam("job"), round=bindparam("round"), device_set=bindparam("device_set")
)


def of_sums(session: JobSession, *, only_intact: bool = False) -> set[str]:
    return {digest for row in _of_sums(session, only_intact=only_intact) for digest in row if digest}


@as_rows
def _of_sums(*, only_intact: bool) -> Select[str, str, str, str]:
    accepted = DeviceSums.accepted_digest, DeviceSums.accepted_plain_digest
    rows = select(DeviceSums.digest, DeviceSums.plain_digest, *accepted).where(~DeviceSums.digest.startswith(MASKED))
    return rows.where(~DeviceSums.is_damaged) if only_intact else rows


@as_list
def of_quantized() -> Select[str]:
    return select(QuantizedBackbone.digest)


@as_list
def of_agents() -> Select[str]:
    return select(Bundle.digest)


@as_list
def of_running_models() -> Select[str]:
    running = select(Device.model_digest).where(~Device.revoked, Device.model_digest != "")
    return running.distinct()


def of_exports(session: JobSession, versions: Collection[int]) -> dict[int, list[str]]:
    by_version = {version: list[str]() for version in versions}
    rows = _EXPORTS_OF if len(versions) <= _MOST_PARAMETERS else _EXPORTS
    for version, digest in session.read(rows, {"versions": list(versions)}):
        by_version.setdefault(version, []).append(digest)
    return by_version


def of_memories(session: JobSession, rounds: Collection[int]) -> Sequence[str]:
    return session.read(_MEMORIES, {"rounds": list(rounds)}).scalars().all()


def of_masks(session: JobSession, row: Round) -> Sequence[str]:
    """List the helpers' answers to the round's latest requests."""
    return session.read(_MASKS, {"job": row.job, "round": row.number, "device_set": row.device_set}).scalars().all()


@as_list
def of_bases(number: int) -> Select[str]:
    """List the base models of a round's tasks, and of all open tasks."""
    bases = select(Task.base).where((Task.round == number) | Task.state.in_(OPEN_TASKS))
    return bases.distinct()


def of_updates(session: JobSession, rounds: Collection[int]) -> Sequence[str]:
    return session.scalars(select(Update.digest).where(Update.round.in_(rounds))).all()


def of_merge(session: JobSession, number: int, may_wait: columns.Condition | None) -> Sequence[str]:
    """List the updates that a round merges, and those that may wait for a merge: by default, all of its own."""
    is_waiting = Update.round == number if may_wait is None else may_wait
    return session.scalars(select(Update.digest).where((Update.merged == number) | is_waiting)).all()
