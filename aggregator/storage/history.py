"""The history of devices' energy, traffic and accuracy, and the totals of each round of fine-tuning.

Hourly rows are kept for weeks, and daily rows for years.
Figures accumulate in a session and are written when it commits. Fleet totals have their own rows, so that showing them
does not require summing a million device rows.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from math import ceil
from typing import Any, Final

from pydantic import BaseModel
from sqlalchemy import Insert, Table, delete, select
from sqlalchemy.dialects import postgresql, sqlite
from sqlalchemy.orm import Session

from bitfleet.aggregator.model_states import Validation
from bitfleet.aggregator.planner.records import DeviceReport
from bitfleet.aggregator.storage.tables import History, HistoryDay, KeyValue, Task
from bitfleet.protocol.wire.messages import EnergySource, Manifest, Telemetry

HOUR_S: Final = 3600
DAY_S: Final = 24 * HOUR_S
HOURS_KEPT_S: Final = 28 * DAY_S
DAYS_KEPT_S: Final = 5 * 366 * DAY_S
LARGEST_BYTES: Final = 1 << 40
"""Cap on the traffic that a device can report in one message. Larger values are wrong and could overflow the sums."""

FLEET: Final = "*"
"""The pseudo-device that holds a job's totals. It is not a valid device id."""
HOURS: Final[Table] = History.metadata.tables[History.__tablename__]
DAYS: Final[Table] = History.metadata.tables[HistoryDay.__tablename__]
FIGURES: Final = tuple(column.name for column in HOURS.columns if not column.primary_key)
_PENDING: Final = "history"
"""The key of the pending figures in `session.info`."""
_INSERT: Final[dict[str, Any]] = {"sqlite": sqlite.insert, "postgresql": postgresql.insert}


def add(session: Session, now: float, job: str, device: str, **figures: float) -> None:
    """Add to the figures of a device in this hour; they are written at the end of the transaction."""
    key = (int(now) // HOUR_S * HOUR_S, device, job)
    pending = session.info.setdefault(_PENDING, {})
    row = pending.setdefault(key, dict.fromkeys(FIGURES, 0))
    for name, figure in figures.items():
        row[name] += figure


def add_offers(session: Session, now: float, tasks: Iterable[Task]) -> None:
    for task in tasks:
        add(session, now, task.job, task.device, offers=1)


def add_traffic(
    session: Session, now: float, job: str, device: str, before: DeviceReport, after: Telemetry
) -> tuple[int, int]:
    """Add a device's traffic between two telemetry messages, and return the bytes sent and received.

    The counters are cumulative. One that has decreased adds nothing: the device has a new SD card, or has restarted
    from the last count that it saved.
    """
    if not before.is_received:
        return 0, 0
    sent = _growth(before.sent_bytes, after.sent_bytes)
    received = _growth(before.received_bytes, after.received_bytes)
    if sent or received:
        add(session, now, job, device, sent_bytes=sent, received_bytes=received)
    return sent, received


def spread(session: Session, since: float, now: float, job: str, device: str, **figures: float) -> None:
    """Like `add`, but divide the figures evenly among the hours from `since`, as far back as hours are kept."""
    since = max(since, now - HOURS_KEPT_S)
    if since >= now:
        add(session, now, job, device, **figures)
        return
    for hour in range(int(since) // HOUR_S * HOUR_S, ceil(now), HOUR_S):
        share = (min(now, hour + HOUR_S) - max(since, hour)) / (now - since)
        add(session, hour, job, device, **{name: share * figure for name, figure in figures.items()})


def _growth(before: int, after: int) -> int:
    return min(max(0, after - before), LARGEST_BYTES)


def write(session: Session) -> None:
    """Write what was added in this session."""
    pending = session.info.pop(_PENDING, None)
    for table, length_s in ((HOURS, HOUR_S), (DAYS, DAY_S)) if pending else ():
        connection = session.connection()
        connection.execute(_upsert(connection.dialect.name, table), _rows(pending, length_s))


@cache
def _upsert(dialect: str, table: Table) -> Insert:
    """Build the statement that adds figures to a table's rows. Building it takes longer than running it."""
    insert = _INSERT[dialect](table)
    added = {name: table.c[name] + insert.excluded[name] for name in FIGURES}
    return insert.on_conflict_do_update(index_elements=list(table.primary_key), set_=added)


def _rows(pending: dict[tuple[int, str, str], dict[str, float]], length_s: int) -> list[dict[str, Any]]:
    """Group the pending figures into periods of `length_s`, for each device and for the fleet."""
    rows = dict[tuple[int, str, str], dict[str, Any]]()
    for (hour, device, job), figures in pending.items():
        start = hour // length_s * length_s
        for whose in (device, FLEET) if device else (device,):
            key = {"start": start, "device": whose, "job": job}
            row = rows.setdefault((start, whose, job), key | dict.fromkeys(FIGURES, 0))
            for name, figure in figures.items():
                row[name] += figure
    return list(rows.values())


def hours_since(now: float) -> int:
    """Return the start of the first day that still has hourly rows."""
    return (int(now) - HOURS_KEPT_S) // DAY_S * DAY_S


def thin(session: Session, now: float) -> None:
    """Delete expired hourly and daily rows."""
    session.execute(delete(HOURS).where(HOURS.c.start < hours_since(now)))
    session.execute(delete(DAYS).where(DAYS.c.start < int(now) - DAYS_KEPT_S))


# --- what each round of a fine-tuning has cost and achieved, including the rounds that validate its result ---
# The totals grow with each update, so reading them takes one row a round, however many devices there are. Other rounds,
# and those of earlier releases, have no entry.

_TOTALS_PREFIX: Final = "training-log:"


class RoundTotals(BaseModel):
    """A round's totals. Only the last round of a training has `results`, by rung."""

    sent_bytes: int = 0
    received_bytes: int = 0
    energy_mj: float = 0.0
    is_modelled: bool = False
    samples: int = 0
    loss_sum: float = 0.0
    results: dict[str, Validation] = {}

    def add(self, manifest: Manifest, *, is_accepted: bool) -> None:
        self.sent_bytes += manifest.payload_bytes
        self.received_bytes += manifest.fetched_bytes
        self.energy_mj += manifest.energy_mj
        self.is_modelled |= manifest.energy_source != EnergySource.MEASURED
        if is_accepted:
            self.samples += manifest.samples
            self.loss_sum += manifest.samples * manifest.loss


def _totals_key(job: str, number: int) -> str:
    return f"{_TOTALS_PREFIX}{job}:{number}"


def begin_totals(session: Session, job: str, number: int) -> None:
    session.merge(KeyValue(name=_totals_key(job, number), value=b"{}"))


@contextmanager
def changing_totals(session: Session, job: str, number: int) -> Iterator[RoundTotals]:
    """Yield a round's entry, and store it afterwards. Changes are dropped if the round has none."""
    with session.no_autoflush:  # so that a hundred updates are written together
        row = session.get(KeyValue, _totals_key(job, number))
    entry = RoundTotals.model_validate_json(row.value) if row else RoundTotals()
    yield entry
    if row:
        row.value = entry.model_dump_json().encode()


def read_totals(session: Session, job: str, numbers: Iterable[int]) -> dict[int, RoundTotals]:
    keys = {_totals_key(job, number): number for number in numbers}
    rows = session.scalars(select(KeyValue).where(KeyValue.name.in_(keys)))
    return {keys[row.name]: RoundTotals.model_validate_json(row.value) for row in rows}


def remove_totals(session: Session, job: str, numbers: Iterable[int]) -> None:
    session.execute(delete(KeyValue).where(KeyValue.name.in_([_totals_key(job, number) for number in numbers])))
