"""The digests of the files that rows refer to, from which `aggregator.upkeep.retention` decides what stays."""

from collections.abc import Collection, Sequence
from typing import Final

from sqlalchemy import Select, select

from aggregator.storage import columns
from aggregator.storage.job_state.stored_tasks import OPEN_TASKS
from aggregator.storage.queries import as_list, as_rows
from aggregator.storage.store import JobSession
from aggregator.storage.tables import MASKED, Bundle, Device, DeviceSums, Export, QuantizedBackbone, Round, Task, Update

_MOST_PARAMETERS: Final = 1000
"""Databases limit them, and a fleet may keep all of its versions."""


def of_sums(session: JobSession, *, only_intact: bool = False) -> set[str]:
    return {digest for row in _of_sums(session, only_intact=only_intact) for digest in row if digest}


@as_rows
def _of_sums(*, only_intact: bool) -> Select[str, str]:
    rows = select(DeviceSums.digest, DeviceSums.plain_digest).where(~DeviceSums.digest.startswith(MASKED))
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
    rows = select(Export.version, Export.digest)
    if len(versions) <= _MOST_PARAMETERS:
        rows = rows.where(Export.version.in_(versions))
    for version, digest in session.execute(rows):
        by_version.setdefault(version, []).append(digest)
    return by_version


def of_memories(session: JobSession, rounds: Collection[int]) -> Sequence[str]:
    return session.scalars(select(Round.memory).where(Round.number.in_(rounds))).all()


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
