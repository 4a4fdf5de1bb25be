"""A job's devices. Queries read few columns, since there may be ten thousand."""

from collections.abc import Collection, Sequence
from typing import Final

from sqlalchemy import ColumnElement, Select, exists, func, select

from bitfleet.aggregator.planner.budgets import BudgetedDevice
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.queries import OWN_JOB, as_dict, as_first, as_rows, as_set
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, DeviceSums, Export
from bitfleet.protocol.model import rungs
from bitfleet.protocol.wire.messages import Status
from bitfleet.protocol.wire.tasks import KEEPS_BUDGET

_IS_ONLINE: Final = Device.status == Status.ONLINE.value
_IS_OFFLINE: Final = Device.status == Status.OFFLINE.value
_LACKS_ENERGY: Final = _IS_ONLINE & (Device.lacks_energy | Device.has_put_off)
IS_MEMBER: Final = ~Device.revoked & (Device.job == OWN_JOB)


def has_capability(capability: str) -> ColumnElement[bool]:
    return columns.CODECS.contains(f'"{capability}"')


def count_members(session: JobSession) -> int:
    return _count_members(session) or 0


@as_first
def _count_members() -> Select[int]:
    return select(func.count()).where(IS_MEMBER)


def names_after(session: JobSession, name: str, most: int) -> Sequence[str]:
    """List the next devices in the order of their names, whatever their job."""
    return session.scalars(select(Device.id).where(Device.id > name).order_by(Device.id).limit(most)).all()


@as_first
def count_with_pictures() -> Select[int]:
    return select(func.count()).where(IS_MEMBER, columns.HAS_SAMPLES)


@as_first
def count_metered() -> Select[int]:
    return select(func.count()).where(IS_MEMBER, columns.METERED_MB_PER_MONTH > 0)


@as_dict
def online_members(*, with_pictures: bool = False) -> Select[str, float]:
    """Return the `retry_at` of each member that is online."""
    rows = select(Device.id, Device.retry_at).where(IS_MEMBER, _IS_ONLINE)
    if with_pictures:
        rows = rows.where(columns.HAS_SAMPLES)
    return rows


@as_set
def capable_members(capability: str) -> Select[str]:
    is_indexed = capability == rungs.CAPABILITY  # every plan asks for this one
    return select(Device.id).where(IS_MEMBER, Device.knows_rungs if is_indexed else has_capability(capability))


@as_first
def member_without(capability: str) -> Select[str]:
    """Name any member that has reported its capabilities, and lacks this one."""
    return select(Device.id).where(IS_MEMBER, ~has_capability(capability)).limit(1)


@as_set
def reported_levels() -> Select[str]:
    """Return the scales of brightness of the members that the fleet learns from."""
    return select(columns.LEVELS).where(IS_MEMBER, columns.HAS_SAMPLES, Device.quarantined == "").distinct()


@as_set
def without_precision() -> Select[str]:
    return select(Device.id).where(IS_MEMBER, Device.precision == "")


@as_set
def offline_names() -> Select[str]:
    return select(Device.id).where(_IS_OFFLINE)


@as_set
def quarantined_names() -> Select[str]:
    return select(Device.id).where(Device.quarantined != "")


@as_rows
def evaluation_states(names: frozenset[str]) -> Select[str, str, int | None, str, str, str]:
    """Return each device's `id`, `precision` and `pinned_version`, and its `source`, `test_source` and `rated`."""
    of_birth = columns.SOURCE.label("source"), columns.TEST_SOURCE.label("test_source"), columns.RATED.label("rated")
    return select(Device.id, Device.precision, Device.pinned_version, *of_birth).where(Device.id.in_(names))


@as_set
def trusted_among(names: frozenset[str]) -> Select[str]:
    """Name those of the devices that are members, and whose labels the fleet learns from."""
    is_trusted = exists().where(Device.id == DeviceSums.device, IS_MEMBER, Device.quarantined == "")
    return select(DeviceSums.device).where(DeviceSums.device.in_(names), DeviceSums.doubt == "", is_trusted)


@as_set
def in_other_jobs() -> Select[str]:
    return select(Device.id).where(Device.job != OWN_JOB)


def run_or_wanted(session: JobSession) -> set[str]:
    """Name the rungs that members run or wait for."""
    return {name for runs, wants in _run_or_wanted(session) for name in (runs, *wants.split())}


@as_rows
def _run_or_wanted() -> Select[str, str]:
    return select(Device.precision, columns.WANTS).where(IS_MEMBER).distinct()


@as_rows
def plans_by_rung() -> Select[str, int, float | None]:
    """Count the members at each rung, and add up the energy that is planned for their work."""
    rows = select(Device.precision, func.count(), func.sum(Device.planned_work_j))
    return rows.where(IS_MEMBER).group_by(Device.precision)


@as_set
def chosen_rungs() -> Select[str]:
    return select(Device.precision).where(IS_MEMBER).distinct()


@as_set
def fixed_rungs() -> Select[str]:
    return select(Device.fixed_rung).where(Device.fixed_rung > "", IS_MEMBER).distinct()


@as_set
def own_pins() -> Select[str]:
    return select(Device.own_pin).where(Device.job == OWN_JOB, Device.own_pin > "").distinct()


@as_first
def count_awaiting_pin() -> Select[int]:
    """Count the online members that have yet to run their pinned file."""
    is_pinned = (Device.pinned_version >= 0) & (Device.pinned_digest != "")  # the index begins with the version
    return select(func.count()).where(IS_MEMBER, _IS_ONLINE, is_pinned, ~Device.has_pinned_file)


@as_set
def rungs_being_installed() -> Select[str]:
    """Name the rungs of online members that still run another one, or have yet to time their first."""
    runs_another = exists().where(Export.digest == Device.model_digest, Export.precision != Device.precision)
    rows = select(Device.precision).where(IS_MEMBER, _IS_ONLINE)
    return rows.where((columns.WANTS == "") | runs_another).distinct()


def on_budget(session: JobSession, among: frozenset[str] | None = None) -> dict[str, BudgetedDevice]:
    """Return the members that have a budget and pictures, by name."""
    return {
        name: BudgetedDevice(name, {runs, *wants.split()}, pictures or 0, joined_at, bool(keeps), bool(lacks))
        for name, runs, wants, pictures, joined_at, keeps, lacks in _on_budget(session, among)
    }


@as_rows
def _on_budget(among: frozenset[str] | None) -> Select[str, str, str, int | None, float, bool, bool]:
    keeps_budget = columns.KEEPS_ITS_BUDGET
    rows = select(
        Device.id, Device.precision, columns.WANTS, columns.SAMPLES, Device.joined_at, keeps_budget, _LACKS_ENERGY
    )
    if among is not None:
        rows = rows.where(Device.id.in_(among))
    return rows.where(IS_MEMBER, columns.HAS_BUDGET, columns.HAS_SAMPLES)


@as_set
def on_budget_without(rung: str | None) -> Select[str]:
    """Name those of `on_budget` that neither run a rung nor wait for it; all of them for None."""
    rows = select(Device.id).where(IS_MEMBER, columns.HAS_BUDGET, columns.HAS_SAMPLES)
    if rung is None:
        return rows
    waits_for_it = (" " + columns.WANTS + " ").contains(f" {rung} ", autoescape=True)
    return rows.where(Device.precision != rung, ~waits_for_it)


@as_set
def without_energy() -> Select[str]:
    """Name those of `on_budget` that are online and lack energy."""
    return select(Device.id).where(IS_MEMBER, _LACKS_ENERGY, columns.HAS_BUDGET, columns.HAS_SAMPLES)


def not_keeping_budget(session: JobSession, names: Collection[str]) -> Sequence[Device]:
    """Load those of the devices whose agent is too old to keep a budget by itself."""
    return session.scalars(select(Device).where(Device.id.in_(names), ~has_capability(KEEPS_BUDGET))).all()


@as_first
def another_with_pictures(names: frozenset[str]) -> Select[Device]:
    """Load a member with pictures that is not one of these, if possible one that is connected."""
    others = select(Device).where(IS_MEMBER, columns.HAS_SAMPLES, Device.id.not_in(names))
    return others.order_by(_IS_OFFLINE, Device.id).limit(1)
