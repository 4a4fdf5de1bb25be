"""The record of the files that devices have run. Entries accumulate in a session, and are written when it commits."""

from collections.abc import Collection
from dataclasses import asdict, dataclass
from typing import Any, Final

from sqlalchemy import ColumnElement, Table, bindparam, delete, func, insert, select
from sqlalchemy.orm import InstrumentedAttribute, Session, aliased

from bitfleet.aggregator.storage.tables import Device, Export, Installation

KEPT: Final = 2000
"""The newest entries of each device. They take about half a megabyte."""

_PENDING: Final = "installations"
"""The key of the pending rows in `session.info`."""
_TABLE: Final[Table] = Installation.metadata.tables[Installation.__tablename__]


@dataclass(frozen=True, slots=True)
class NewInstallation:
    """As in `Installation`. A missing version or rung is looked up by `common_sha256`."""

    installed_at: float
    cause: str
    common_sha256: str = ""
    sha256: str = ""
    version: int | None = None
    rung: str | None = None


def _of_file(column: Any) -> ColumnElement[Any]:
    """A restored file has several versions, and is offered under the newest."""
    rows = select(column).where(Export.digest == bindparam("digest"))
    return rows.order_by(Export.version.desc()).limit(1).scalar_subquery()


_ADDED: Final = insert(_TABLE).values(
    job=func.coalesce(_of_file(Export.job), bindparam("present_job", type_=_TABLE.c.job.type)),
    version=func.coalesce(bindparam("reported_version", type_=_TABLE.c.version.type), _of_file(Export.version)),
    rung=func.coalesce(bindparam("reported_rung", type_=_TABLE.c.rung.type), _of_file(Export.precision), ""),
)
_EXPIRED: Final = delete(_TABLE).where(_TABLE.c.device == bindparam("of"), _TABLE.c.number <= bindparam("last"))


def add(session: Session, device: Device, new: NewInstallation, now: float) -> None:
    """Append an entry to a device's record."""
    device.installations += 1
    row = asdict(new) | {"device": device.id, "number": device.installations, "reported_at": now}
    row |= {"digest": new.common_sha256, "present_job": device.job}
    row |= {"reported_version": row.pop("version"), "reported_rung": row.pop("rung")}
    session.info.setdefault(_PENDING, []).append(row)


def write(session: Session) -> None:
    """Write what was added in this session, and delete as many of the oldest entries as exceed `KEPT`."""
    rows = session.info.pop(_PENDING, [])
    if rows:
        session.connection().execute(_ADDED, rows)
    if expired := [{"of": row["device"], "last": row["number"] - KEPT} for row in rows if row["number"] > KEPT]:
        session.connection().execute(_EXPIRED, expired)


def delete_of_device(session: Session, device: str) -> None:
    session.execute(delete(Installation).where(Installation.device == device))


def number_in_force(device: str | InstrumentedAttribute[str], at: float | None) -> ColumnElement[int]:
    """SQL: the number of the entry that says what a device ran at a time, or runs now."""
    entry = aliased(Installation)
    numbers = select(entry.number).where(entry.device == device)
    if at is not None:
        numbers = numbers.where(entry.installed_at <= at).order_by(entry.installed_at.desc())
    return numbers.order_by(entry.number.desc()).limit(1).scalar_subquery()


def in_force(session: Session, devices: Collection[str], at: float | None) -> dict[str, Installation]:
    """Return what these devices ran at a time, or run now, by id. Those whose record begins later are left out."""
    is_in_force = (Installation.device == Device.id) & (Installation.number == number_in_force(Device.id, at))
    rows = select(Installation).select_from(Device).join(Installation, is_in_force).where(Device.id.in_(devices))
    return {row.device: row for row in session.scalars(rows.order_by(Device.id))}


def digests_of_version(session: Session, device: str, job: str, version: int) -> set[str]:
    """Return each `sha256` with which a device has run a version of a job."""
    return set(session.scalars(select(Installation.sha256).filter_by(device=device, job=job, version=version)))


def rung_until(session: Session, device: Device, version: int) -> str:
    """Return the rung of the last file that a device has run, among those up to a version. Empty if there is none."""
    return _last_rung(session, device, Installation.version <= version)


def rung_of_version(session: Session, device: Device, version: int) -> str:
    """Return the rung at which a device has last run a version. Empty if it never has."""
    return _last_rung(session, device, Installation.version == version)


def _last_rung(session: Session, device: Device, among: ColumnElement[bool]) -> str:
    rungs = select(Installation.rung).filter_by(device=device.id, job=device.job).where(among)
    return session.scalar(rungs.order_by(Installation.number.desc()).limit(1)) or ""
