"""The history of the fleet or one device by hour, day or week."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta, tzinfo
from enum import StrEnum
from functools import reduce
from http import HTTPStatus
from itertools import groupby
from math import fsum
from operator import add, itemgetter
from typing import Annotated, Any, Final

from fastapi import HTTPException, Query
from pydantic import BaseModel, Field
from sqlalchemy import ColumnElement, Label, Select, Table, func, select

from bitfleet.aggregator.api.auth import ApiDep
from bitfleet.aggregator.api.rounds import EnergyTotal
from bitfleet.aggregator.api.routing import MISSING, OfDevice, reading_router, require_device
from bitfleet.aggregator.api.time_zones import zone_of
from bitfleet.aggregator.storage.history import DAY_S, DAYS, FIGURES, FLEET, HOURS, hours_since
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device

KINDS: Final = [tuple(name.split("_")[:2]) for name in FIGURES if name.endswith("_mj")]
"""The pairs of energy purpose and source that the history stores."""
Rows = Sequence[Any]
LATEST: Final = 1e11
"""A Unix time in the year 5138, safely below the limit of `datetime`."""
WEEK_S: Final = 7 * 86400.0

over_time = reading_router()


class Step(StrEnum):
    """The period that one point covers."""

    HOUR = "hour"
    DAY = "day"
    WEEK = "week"


class HistoryFigures(BaseModel):
    """The totals of a device or the fleet over a period."""

    energy: list[EnergyTotal] = Field(description="zero totals are omitted")
    pictures: int = Field(0, description="how many were classified")
    sent_bytes: int = Field(description="by devices; before schema 6 of the database, updates alone")
    received_bytes: int = Field(description="by devices; 0 before schema 6 of the database")
    offers: int = Field(description="how often devices were asked to train")
    updates: int = Field(description="how many of their updates were accepted")
    accuracy: float | None = Field(description="mean over these updates, each on its device's own pictures")


class HistoryPoint(HistoryFigures):
    """One hour, day or week."""

    start: float
    model_accuracy: float | None = Field(
        description="mean hold-out accuracy of the new versions at their best precision; null for one device"
    )


class HistoryDevice(HistoryFigures):
    """One device's totals over the whole period."""

    device: str
    display_name: str = ""


class HistoryView(BaseModel):
    """What the fleet, or one device, did over time."""

    step: Step
    since: float = Field(description="beginning of the first step")
    until: float
    points: list[HistoryPoint] = Field(description="in order; steps in which nothing happened are left out")
    devices: list[HistoryDevice] = Field(description="sorted by id; only with `each`")


def history_view(
    session: JobSession,
    now: float,
    *,
    since: float,
    until: float,
    step: Step = Step.DAY,
    device: str = "",
    job: str = "",
    each: bool = False,
    most: int | None = None,
    zone: tzinfo = UTC,
) -> HistoryView:
    """What the fleet, or one device, did between two times, in steps.

    `each` adds totals per device; `most` limits them to the top energy users, highest first. `since` is rounded down to
    a whole step, and days and weeks start at midnight in `zone`. Data older than four weeks and per-device totals use
    UTC days, each of which counts toward the step that contains most of it.
    """
    by_hour = hours_since(now)
    since = begin(step, max(since, by_hour) if step is Step.HOUR else since, zone)

    def rows_of(table: Table, begins: float, ends: float, whose: ColumnElement[bool]) -> Select[Any]:
        of_job = [table.c.job == job] if job else []
        return select(*_sums(table)).where(table.c.start >= begins, table.c.start < ends, whose, *of_job)

    def steps_of(whose: str) -> dict[float, Rows]:
        found = []
        for table, begins, ends, middle_s in (
            (DAYS, since - DAY_S // 2, min(until, by_hour), DAY_S // 2),
            (HOURS, max(since, by_hour), until, 0),
        ):
            rows = rows_of(table, begins, ends, table.c.device == whose).add_columns(table.c.start)
            by_time = rows.group_by(table.c.start).order_by(table.c.start)
            found += [(begin(step, row.start + middle_s, zone), row) for row in session.execute(by_time)]
        return {start: [row for _, row in rows] for start, rows in groupby(found, itemgetter(0))}

    def devices() -> list[HistoryDevice]:
        table, begins = (HOURS, since) if step is Step.HOUR else (DAYS, since - DAY_S // 2)
        column = table.c.device
        whose = column == device if device else column.not_in(["", FLEET])
        order: list[ColumnElement[Any]] = [column]
        if most is not None:
            energy_mj = func.sum(reduce(add, (table.c[name] for name in FIGURES if name.endswith("_mj"))))
            order = [energy_mj.desc(), column]
            ranked = rows_of(table, begins, until, whose).with_only_columns(column).group_by(column)
            whose = column.in_(session.scalars(ranked.order_by(*order).limit(most)).all())
        rows = rows_of(table, begins, until, whose).add_columns(column).group_by(column).order_by(*order)
        named = select(Device.id, Device.display_name).where(Device.display_name != "")
        names = {row.id: row.display_name for row in session.execute(named)}
        return [
            HistoryDevice(device=row.device, display_name=names.get(row.device, ""), **_figures([row]))
            for row in session.execute(rows)
        ]

    figures = steps_of(device or FLEET)
    models = {} if device else steps_of("")
    return HistoryView(
        step=step,
        since=since,
        until=until,
        points=[
            HistoryPoint(
                start=start, model_accuracy=_accuracy(models.get(start, [])), **_figures(figures.get(start, []))
            )
            for start in sorted(models.keys() | figures.keys())
        ],
        devices=devices() if each else [],
    )


def whole_history(session: JobSession, device: str = FLEET) -> HistoryFigures:
    """Return the totals of the fleet, or of one device, as far back as days are kept."""
    rows = select(*_sums(DAYS)).where(DAYS.c.device == device).group_by(DAYS.c.device)
    return HistoryFigures(**_figures(session.execute(rows).all()))


def begin(step: Step, second: float, zone: tzinfo) -> float:
    """The beginning of the hour, day or week (on Monday) that a time belongs to."""
    hour = datetime.fromtimestamp(second, zone).replace(minute=0, second=0, microsecond=0)
    if step is Step.HOUR:
        return hour.timestamp()
    midnight = hour.replace(hour=0, fold=0)
    return (midnight - timedelta(days=midnight.weekday() if step is Step.WEEK else 0)).timestamp()


def _sums(table: Table) -> list[Label[Any]]:
    return [func.sum(table.c[name]).label(name) for name in FIGURES]


def _figures(rows: Rows) -> dict[str, Any]:
    energy = {kind: fsum(getattr(row, "{}_{}_mj".format(*kind)) for row in rows) for kind in KINDS}
    return {
        "energy": [
            EnergyTotal(purpose=purpose, source=source, energy_mj=energy_mj)
            for (purpose, source), energy_mj in energy.items()
            if energy_mj
        ],
        "accuracy": _accuracy(rows),
        "pictures": round(fsum(row.pictures for row in rows)),
        **{
            name: sum(getattr(row, name) for row in rows)
            for name in ("sent_bytes", "received_bytes", "offers", "updates")
        },
    }


def _accuracy(rows: Rows) -> float | None:
    updates = sum(row.updates for row in rows)
    total = fsum(row.accuracy for row in rows)
    return total / updates if total else None  # votes (BF-115) carry no accuracy


@over_time.get("/history", responses=MISSING)
def history(
    api: ApiDep,
    last_s: Annotated[float, Query(ge=0, le=LATEST, description="how long before `until`")] = WEEK_S,
    since: Annotated[float | None, Query(ge=0, le=LATEST, description="instead of `last_s`")] = None,
    until: Annotated[float | None, Query(ge=0, le=LATEST, description="now by default")] = None,
    step: Step = Step.DAY,
    device: OfDevice = None,
    job: Annotated[str, Query(max_length=64, description="empty for all")] = "",
    zone: Annotated[
        str, Query(max_length=64, description="time zone of days and weeks", examples=["Europe/Berlin"])
    ] = "UTC",
    *,
    each: Annotated[bool, Query(description="include totals per device")] = False,
) -> HistoryView:
    """Energy, bytes, accuracy and participation by hour, day or week, of the fleet or of one device.

    Hours are kept for four weeks, days for five years.
    """
    known_zone = zone_of(zone)
    if known_zone is None:
        raise HTTPException(HTTPStatus.NOT_FOUND, f"time zone {zone!r} is not known: expected one like Europe/Berlin")
    now = api.fleet.clock()
    end = now if until is None else until
    begin = max(0.0, end - last_s) if since is None else since
    with api.fleet.store.reading() as session:
        require_device(session, device)
        return history_view(
            session, now, since=begin, until=end, step=step, device=device or "", job=job, each=each, zone=known_zone
        )
