"""Reads devices' energy accounts, the ledger of rounds, and the history by hour, day or week."""

from collections.abc import Collection, Sequence
from datetime import UTC, datetime, timedelta, tzinfo
from functools import reduce
from itertools import groupby
from math import fsum
from operator import add, itemgetter
from typing import Any, Final

from sqlalchemy import ColumnElement, Label, Select, Table, func, select

from bitfleet.aggregator.api.queries import ALL, Page, Window, page_of, view
from bitfleet.aggregator.api.views.energy import (
    AccountView,
    EnergyEntry,
    EnergyTotal,
    EnergyView,
    HistoryDevice,
    HistoryFigures,
    HistoryPoint,
    HistoryView,
    Step,
)
from bitfleet.aggregator.scheduler.balance import Balance, balances, used_period
from bitfleet.aggregator.storage.history import DAY_S, DAYS, FIGURES, FLEET, HOURS, hours_since
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Energy, Round, Update
from bitfleet.protocol.wire.messages import Purpose

KINDS: Final = [tuple(name.split("_")[:2]) for name in FIGURES if name.endswith("_mj")]
"""The pairs of energy purpose and source that the history stores."""
Rows = Sequence[Any]


# --- accounts ---


def account_views(session: JobSession, devices: Sequence[Device], now: float) -> list[AccountView]:
    found = balances(session, devices, now)
    return [_account_view(device, found[device.id], now) for device in devices]


def _account_view(device: Device, balance: Balance, now: float) -> AccountView:
    return view(
        AccountView,
        balance.spent,
        device=device.id,
        display_name=device.display_name,
        has_account=device.report.has_account,
        pictures=round(balance.spent.pictures),
        budget=str(balance.budget),
        budget_used=balance.used,
        used_period="" if balance.used is None else used_period(device, now),
        charge_percent=balance.charge_percent,
        is_charging=device.report.is_charging,
        battery_days=balance.battery_days,
        days_left=balance.days_left,
    )


# --- the ledger of rounds ---


def energy_view(
    session: JobSession, number: int | None, device: str | None, window: Window = ALL, *, sums: bool = True
) -> tuple[EnergyView, Page[EnergyEntry]]:
    """Return a page of the energy ledger, optionally for one round or device, with totals over all pages."""
    conditions = of_round_and_device(Energy, number, device)
    key = [Energy.round, Energy.device, Energy.purpose, Energy.source]
    page = page_of(session, Energy, conditions, key, window)
    entries = page.map(lambda row: view(EnergyEntry, row))
    totals = energy_totals(session, *conditions) if sums else []
    whole_mj = fsum(total.energy_mj for total in totals)
    return EnergyView(entries=entries.rows, totals=totals, total_mj=whole_mj), entries


def energy_totals(session: JobSession, *conditions: Any) -> list[EnergyTotal]:
    kinds = (Energy.purpose, Energy.source)
    sums = select(*kinds, func.sum(Energy.energy_mj).label("energy_mj"))
    rows = session.execute(sums.where(*conditions).group_by(*kinds).order_by(*kinds))
    return [view(EnergyTotal, row) for row in rows]


def of_round_and_device(table: type[Energy | Update], number: int | None, device: str | None) -> list[Any]:
    return [*([table.round == number] if number is not None else []), *([table.device == device] if device else [])]


def spent_in_a_day_mj(
    session: JobSession, device: str, now: float, purposes: Collection[str] = tuple(Purpose)
) -> float:
    """A device's energy in rounds that were opened within a day before `now`."""
    of_round = (Round.job == Energy.job) & (Round.number == Energy.round)
    spent = select(func.sum(Energy.energy_mj)).join(Round, of_round).where(Round.opened_at > now - DAY_S)
    return session.scalar(spent.where(Energy.device == device, Energy.purpose.in_(purposes))) or 0.0


# --- history ---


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
    since = step_start(step, max(since, by_hour) if step is Step.HOUR else since, zone)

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
            found += [(step_start(step, row.start + middle_s, zone), row) for row in session.execute(by_time)]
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


def confidence_by_day(session: JobSession, device: str, since: float) -> list[tuple[float, float]]:
    """Return the middle of each UTC day on which a device has answered, and its mean confidence."""
    rows = select(DAYS.c.start, func.sum(DAYS.c.confidence) / func.sum(DAYS.c.answers))
    rows = rows.where(DAYS.c.device == device, DAYS.c.start >= since, DAYS.c.answers > 0)
    by_day = rows.group_by(DAYS.c.start).order_by(DAYS.c.start)
    return [(start + DAY_S / 2, float(mean)) for start, mean in session.execute(by_day)]


def step_start(step: Step, second: float, zone: tzinfo) -> float:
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
    answers = fsum(row.answers for row in rows)
    return {
        "confidence": fsum(row.confidence for row in rows) / answers if answers else None,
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
