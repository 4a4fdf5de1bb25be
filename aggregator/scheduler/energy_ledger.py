"""The energy ledger: what each round cost a device, and what devices spend by the hour.

A round has an entry for each device, purpose and source, from the device's update. Communication is modelled from the
bytes that were sent (`protocol.costs.traffic`): updates and HTTP downloads for each device, broadcasts for all
devices of the round.

The history by the hour grows with the account in a device's telemetry, which includes its rounds. Only for an agent
without an account do the entries of rounds count there.

From that history, `follow_usage` learns what a device with a budget really does: how many pictures it classifies, and
how long it is switched on.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Final, Self

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.records import DeviceReport
from bitfleet.aggregator.planner.rungs.ladder import LONGEST_WAIT_S
from bitfleet.aggregator.scheduler.tasks import offer_of
from bitfleet.aggregator.storage import history
from bitfleet.aggregator.storage.history import DAY_S, FLEET, HOUR_S, HOURS
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Energy, Task, TaskState
from bitfleet.protocol.costs.budget import USUAL_INFERENCES
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.stored import from_stored
from bitfleet.protocol.wire.messages import EnergySource, Manifest, Purpose, Telemetry
from bitfleet.protocol.wire.spending import NOTHING, Spending

AIR = frozenset({Purpose.UP, Purpose.DOWN})
TOLD_BY_DEVICES = frozenset(Purpose) - AIR
RECENT_S: Final = 7 * DAY_S
"""A week evens out weekends and the weather."""


CHANGE: Final = 0.05
"""Smaller changes are ignored, so that the precision is not chosen again every hour."""
FALL: Final = 0.15
"""Waiting may take most of a budget, so its noise would change the rung back and forth. Plans keep to its peaks."""
LONGEST_BATCH_S: Final = 700.0
"""A program saves its pictures every ten minutes, and the agent then has to report them."""


@dataclass(frozen=True, slots=True)
class Spent:
    """A device's joules by use, which `protocol.wire.spending.Spending` explains, and the pictures it classified."""

    idle_j: float = 0.0
    overhead_j: float = 0.0
    answers_j: float = 0.0
    learning_j: float = 0.0
    training_j: float = 0.0
    radio_j: float = 0.0
    pictures: float = 0.0

    @property
    def above_idle_j(self) -> float:
        return self.overhead_j + self.answers_j + self.learning_j + self.training_j + self.radio_j

    @property
    def total_j(self) -> float:
        return self.idle_j + self.above_idle_j

    def __mul__(self, factor: float) -> Self:
        return type(self)(*(getattr(self, field.name) * factor for field in fields(self)))


@dataclass(frozen=True, slots=True)
class RecentSpending:
    """What a device has spent lately.

    Attributes:
        today: in this hour and the 23 before it.
        week: in the last `RECENT_S`.
        known_s: how much of that week its account covers; 0 for an agent without one, which only reports its rounds.
    """

    today: Spent
    week: Spent
    known_s: float

    @property
    def per_day(self) -> Spent:
        """The mean of a day. Less than a day is not extrapolated, because joining is not typical."""
        return self.week * (DAY_S / max(self.known_s, DAY_S))

    @property
    def pictures_per_day(self) -> int | None:
        """The pictures that it really classifies, or None until its account covers a day."""
        return round(self.per_day.pictures) if self.known_s >= DAY_S else None


_COLUMNS: Final = {
    "idle_j": (HOURS.c.idle_measured_mj + HOURS.c.idle_modelled_mj) / MJ_PER_J,
    "overhead_j": HOURS.c.overhead_modelled_mj / MJ_PER_J,
    "answers_j": (HOURS.c.inference_measured_mj + HOURS.c.inference_modelled_mj) / MJ_PER_J,
    "learning_j": HOURS.c.learning_modelled_mj / MJ_PER_J,
    "training_j": (HOURS.c.training_measured_mj + HOURS.c.training_modelled_mj) / MJ_PER_J,
    "radio_j": (HOURS.c.up_modelled_mj + HOURS.c.down_modelled_mj) / MJ_PER_J,
    "pictures": HOURS.c.pictures,
}


def recent_spending(session: JobSession, devices: Collection[Device], now: float) -> dict[str, RecentSpending]:
    """Return a record for each of the devices, by id. It takes two queries, which read up to 168 rows a device."""
    names = [device.id for device in devices]
    until = today_since(now) + DAY_S
    since = until - RECENT_S
    today = spent_between(session, names, today_since(now), until)
    week = spent_between(session, names, since, until)
    return {each.id: RecentSpending(today[each.id], week[each.id], known_s(each, since, now)) for each in devices}


def today_since(now: float) -> float:
    """Return the start of the 24 hours that end with this one."""
    return (now // HOUR_S + 1) * HOUR_S - DAY_S


def known_s(device: Device, since: float, now: float) -> float:
    """Return how much of a period the device's account covers."""
    report = device.report
    if not report.has_account:
        return 0.0
    return max(0.0, min(report.account_at, now) - max(report.account_since, since))


def spent_between(session: JobSession, names: Collection[str], since: float, until: float) -> dict[str, Spent]:
    """Return what each device spent in the hours that start from `since` and before `until`."""
    sums = [func.sum(column).label(name) for name, column in _COLUMNS.items()]
    rows = select(HOURS.c.device, *sums).where(HOURS.c.device.in_(names), HOURS.c.start >= since, HOURS.c.start < until)
    found = {name: Spent(*amounts) for name, *amounts in session.execute(rows.group_by(HOURS.c.device))}
    return {name: found.get(name, Spent()) for name in names}


def spent_by_job(session: JobSession, job: str, now: float) -> Spent:
    """Return what all devices of a job spent in this hour and the 23 before it."""
    sums = select(*(func.coalesce(func.sum(column), 0.0) for column in _COLUMNS.values()))
    is_today = HOURS.c.start.between(today_since(now), now)
    return Spent(*session.execute(sums.where(HOURS.c.device == FLEET, HOURS.c.job == job, is_today)).one())


def book_telemetry(session: JobSession, job: Job, device: Device, telemetry: Telemetry, now: float) -> None:
    """Add what a device has spent and sent since its last report. Call this before the new one is stored."""
    before = device.report
    sent, received = history.add_traffic(session, now, device.job, device.id, before, telemetry)
    if not telemetry.account.seconds:
        return
    spent = telemetry.account.since(before.totals)
    # An account may be older than the membership, or come back with an earlier card. Only a share of it is then new.
    possible_s = max(0.0, now - (before.account_at or device.joined_at)) + HOUR_S
    if spent.seconds > possible_s:
        spent *= possible_s / spent.seconds
    since = before.account_at or now - spent.seconds
    answers, confidence = devices.new_answers(before, telemetry)
    figures = {
        "pictures": spent.pictures,
        "answers": answers,
        "confidence": confidence,
        "idle_modelled_mj": spent.idle_mj,
        "idle_measured_mj": spent.measured_idle_mj,
        "overhead_modelled_mj": spent.overhead_mj,
        "inference_modelled_mj": spent.answers_mj,
        "learning_modelled_mj": spent.learning_mj,
        "training_modelled_mj": spent.training_mj,
        "up_modelled_mj": job.link.up_mj(sent),
        "down_modelled_mj": job.link.down_mj(received),
    }
    history.spread(session, since, now, device.job, device.id, **figures)


def book_update(session: JobSession, job: Job, task: Task, manifest: Manifest, now: float) -> None:
    """Add the energy of an accepted or rejected update to the ledger."""
    link = job.link
    modelled = EnergySource.MODELLED
    books = _Ledger.of(session, now, task.round, task.device)
    books.add(task, Purpose.UP, link.up_mj(manifest.payload_bytes), modelled)
    books.add(task, Purpose.DOWN, link.down_mj(manifest.fetched_bytes), modelled)
    books.add(task, Purpose.TRAINING, manifest.energy_mj, manifest.energy_source)
    for spent in manifest.spent:
        books.add(task, spent.purpose, spent.energy_mj, spent.source)
    with history.changing_totals(session, task.job, task.round) as entry:
        entry.add(manifest, is_accepted=task.state is TaskState.ACCEPTED)


def book_broadcast(session: JobSession, job: Job, number: int, tasks: Iterable[Task], now: float) -> None:
    """Add a broadcast to the ledger, for all open tasks of a round."""
    sharing: dict[bytes, list[tuple[Task, int]]] = {}
    for task in tasks:
        offer = offer_of(task)
        if offer.broadcast:
            sharing.setdefault(offer.newest.digest, []).append((task, offer.newest.payload_bytes))
    if not sharing:
        return
    books = _Ledger.of(session, now, number)
    for equals in sharing.values():
        each_mj = job.link.down_mj(equals[0][1], len(equals))
        for task, _ in equals:
            books.add(task, Purpose.DOWN, each_mj, EnergySource.MODELLED)
        with history.changing_totals(session, equals[0][0].job, number) as entry:
            entry.received_bytes += sum(size_bytes for _, size_bytes in equals)


def _devices_with_accounts(session: JobSession, number: int, device: str | None) -> set[str]:
    """Look at one device, whose row is usually loaded already, or else at all devices of a round."""
    if device is not None:
        with session.no_autoflush:
            return {device} if session.get_one(Device, device).report.has_account else set()
    asked = select(Task.device).where(Task.round == number)
    reports = session.execute(select(Device.id, Device.telemetry).where(Device.id.in_(asked)))
    return {name for name, report in reports if DeviceReport.view(report).has_account}


@dataclass(frozen=True, slots=True)
class _Ledger:
    """One round's energy entries, for one device or all, loaded with a single query.

    The devices `with_accounts` report their energy themselves, so nothing is added to their history.
    """

    session: JobSession
    now: float
    entries: dict[tuple[str, str, str], Energy]
    with_accounts: Collection[str]

    @classmethod
    def of(cls, session: JobSession, now: float, number: int, device: str | None = None) -> "_Ledger":
        rows = select(Energy).where(Energy.of_job(session), Energy.round == number)
        if device is not None:
            rows = rows.where(Energy.device == device)
        with session.no_autoflush:  # so that the entries of a hundred updates are written together
            entries = [*session.scalars(rows), *(row for row in session.new if isinstance(row, Energy))]
        with_accounts = _devices_with_accounts(session, number, device)
        same = (entry for entry in entries if entry.round == number and device in {None, entry.device})
        return cls(session, now, {(entry.device, entry.purpose, entry.source): entry for entry in same}, with_accounts)

    def add(self, task: Task, purpose: Purpose, energy_mj: float, source: EnergySource) -> None:
        if not energy_mj:
            return
        key = (task.device, purpose.value, source.value)
        if key not in self.entries:
            self.entries[key] = Energy(round=task.round, device=key[0], purpose=key[1], source=key[2], energy_mj=0.0)
            self.session.add(self.entries[key])
        self.entries[key].energy_mj += energy_mj
        if task.device not in self.with_accounts:
            history.add(self.session, self.now, task.job, task.device, **{f"{purpose}_{source}_mj": energy_mj})


def follow_usage(session: JobSession, device: Device, before: DeviceReport, now: float) -> bool:
    """Keep the figures of the report `before`, and renew them once an hour. Return whether to choose again."""
    device.report |= DeviceReport(
        pictures_per_day=before.pictures_per_day,
        idle_j_per_day=before.idle_j_per_day,
        overhead_j_per_day=before.overhead_j_per_day,
        waiting_j_per_day=_steady(device.report.use.waiting_j_per_day, before.waiting_j_per_day),
    )
    device.report |= _recent(before, device.report, device.precision)
    has_changed = 0 < device.choice.waits_since <= now - LONGEST_WAIT_S
    if not device.has_info or budgets.budget_of(device).is_mains:
        return has_changed
    has_changed |= device.report.waiting_j_per_day != before.waiting_j_per_day
    if before.received_at // HOUR_S == now // HOUR_S:
        return has_changed
    history.write(session)  # the ledger must include this report
    idle = budgets.idle_day(device)
    renew_usage(session, [device], now)
    has_changed |= budgets.idle_day(device) != idle
    return has_changed or _differs(budgets.pictures_per_day(device), device.choice.inferences_per_day)


def _recent(before: DeviceReport, report: DeviceReport, rung: str) -> DeviceReport:
    """Continue the account since the budget was set, or since the move that it caused. `renew_usage` keeps it to a day.

    Programs save their pictures in batches, so a rate is right only from one batch to another.
    """
    if not (report.has_account and before.recent_until):
        return DeviceReport(recent_until=report.account if report.has_account else {}, recent_rung=rung)
    recent = before.recent_spending if report.use.budget == before.use.budget else NOTHING
    added = report.totals.since(from_stored(Spending, before.recent_until))
    if report.totals.pictures and not added.pictures and added.seconds <= LONGEST_BATCH_S:
        return DeviceReport(recent=asdict(recent), recent_until=before.recent_until, recent_rung=before.recent_rung)
    has_moved = rung != before.recent_rung and report.use.seconds <= 2 * LONGEST_WAIT_S
    recent = NOTHING if has_moved else recent + added
    recent *= min(1.0, (DAY_S + HOUR_S) / max(recent.seconds, 1.0))
    return DeviceReport(recent=asdict(recent), recent_until=report.account, recent_rung=rung)


def renew_usage(session: JobSession, devices: Sequence[Device], now: float) -> None:
    """Read the figures from the ledger, for those of the devices that have a budget and an account."""
    limited = [each for each in devices if each.report.has_account and not budgets.budget_of(each).is_mains]
    if not limited:
        return
    spending = recent_spending(session, limited, now)
    for device in limited:
        device.report |= _figures(spending[device.id])
        if device.report.recent_spending.seconds > DAY_S:
            covered_s = known_s(device, today_since(now), now)
            device.report |= DeviceReport(recent=asdict(_as_account(spending[device.id].today, covered_s)))


def _as_account(spent: Spent, seconds: float) -> Spending:
    return Spending(
        seconds=seconds,
        pictures=spent.pictures,
        idle_mj=MJ_PER_J * spent.idle_j,
        overhead_mj=MJ_PER_J * spent.overhead_j,
        answers_mj=MJ_PER_J * spent.answers_j,
        learning_mj=MJ_PER_J * spent.learning_j,
        training_mj=MJ_PER_J * spent.training_j,
    )


def _figures(spending: RecentSpending) -> DeviceReport:
    """A busy day counts immediately, and a quiet one only as part of the week."""
    today = round(spending.today.pictures)
    if spending.pictures_per_day is None:
        pictures = today if today > USUAL_INFERENCES else 0
    else:
        pictures = max(today, spending.pictures_per_day)
    if spending.known_s < HOUR_S:
        return DeviceReport(pictures_per_day=pictures)
    return DeviceReport(
        pictures_per_day=pictures,
        idle_j_per_day=spending.week.idle_j * DAY_S / spending.known_s,
        overhead_j_per_day=spending.per_day.overhead_j,
    )


def _steady(measured_j: float, planned_j: float) -> float:
    is_noise = (1 - FALL) * planned_j <= measured_j <= (1 + CHANGE) * planned_j
    return planned_j if is_noise or not measured_j else measured_j


def _differs(now: float, before: float) -> bool:
    return abs(now - before) > CHANGE * before
