"""Read what `aggregator.planner.selection` asks about devices, and log whom it excludes."""

import logging
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import classes
from bitfleet.aggregator.models.classes.lists import own_names
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.inputs import DeviceState
from bitfleet.aggregator.planner.round_cost import Account
from bitfleet.aggregator.planner.rungs.choice import why_no_precision
from bitfleet.aggregator.planner.rungs.reasons import NoPrecision
from bitfleet.aggregator.planner.selection import ROUTINE, Exclusions, exclusions, may_take_part
from bitfleet.aggregator.problems import Exclusion
from bitfleet.aggregator.rounds import kinds
from bitfleet.aggregator.scheduler import balance, snapshot, tasks
from bitfleet.aggregator.scheduler.tasks import at_work, declined, newest_round, tasks_of
from bitfleet.aggregator.scheduler.view import FleetView
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.tables import FINISHED, Device, Update
from bitfleet.common.spelling import spell

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Circumstances:
    """The planner's `Circumstances`, for some `rows` of a job."""

    session: JobSession
    context: JobContext
    job: Job
    number: int
    now: float
    rows: Mapping[str, Device]

    def decline_notes(self, names: Collection[str]) -> Mapping[str, str]:
        return declined(self.session, names)

    def why_no_precision(self, device: DeviceState) -> NoPrecision:
        return why_no_precision(self.job, device, snapshot.current_profiles(self.session, self.job).offered_to(device))

    def why_unable(self, device: DeviceState) -> str:
        return kinds.main_of(self.job).why_unable(self.job, self.rows[device.id])

    def without_classes(self, names: Collection[str]) -> Exclusions:
        found = classes.standing(self.session, self.context)
        if isinstance(found, str):
            unknown = Exclusion("classes", "the fleet does not know its classes yet", spell("classes"))
            return dict.fromkeys(names, unknown) if found else {}
        confirm = f"{spell('classes --confirm')}, or name them in the device's settings (classes)"
        unplaced = (row for row in map(self.rows.__getitem__, names) if not found.has_place(row))
        return {
            row.id: Exclusion("classes", found.question(row), "" if own_names(row) else confirm) for row in unplaced
        }

    def feature_files(self) -> Collection[str] | None:
        return tasks.feature_files(self.session) if kinds.main_of(self.job).trains_classifier else None

    def accounts(self, names: Collection[str]) -> Mapping[str, Account]:
        """Without a ladder, every round trains, and a budget in watt-hours limits that too."""
        rows = [self.rows[name] for name in names]
        found = balance.training_accounts(self.session, rows, self.now)
        on_batteries = [] if self.job.rungs else [row for row in rows if budgets.budget_of(row).includes_idle]
        return found | balance.with_leftovers(self.session, on_batteries, self.now) if on_batteries else found

    def taking_part(self) -> Collection[str]:
        current = newest_round(self.session)
        if current is None or current.state in FINISHED:
            return ()
        return {task.device for task in tasks_of(self.session, current.number) if task.state in OPEN_TASKS}

    def last_updates_at(self, names: Collection[str]) -> Mapping[str, float]:
        newest = select(Update.device, func.max(Update.received_at)).where(Update.device.in_(list(names)))
        return dict(self.session.execute(newest.group_by(Update.device)).all())

    def at_work(self) -> Collection[str]:
        return at_work(self.session, self.job, self.number)


def excluded(session: JobSession, context: JobContext, rows: Iterable[Device], number: int) -> Exclusions:
    """Find the devices that are excluded from round `number`. This ignores whether rounds are paused or have ended."""
    by_name = {row.id: row for row in rows}
    given = _Circumstances(session, context, context.job, number, context.fleet.clock(), by_name)
    return exclusions(given, list(by_name.values()))


def excluded_of_all_jobs(session: JobSession, fleet: FleetContext, rows: Iterable[Device]) -> Exclusions:
    """Find the devices that are excluded from the next round of their own job."""
    found = Exclusions()
    before = session.job
    for job, members in groupby(sorted(rows, key=attrgetter("job")), key=attrgetter("job")):
        session.enter(job)
        own = fleet.jobs[job]
        current = newest_round(session)
        number = current.number + 1 if current else 1
        found |= excluded(session, own, members, min(number, own.job.last_round or number))
    session.enter(before)
    return found


def eligible(
    session: JobSession, context: JobContext, number: int, among: Sequence[Device] | None = None
) -> list[Device]:
    """List the devices that can take part in round `number`, including those still training for an earlier one."""
    members = devices.members(session) if among is None else among
    found = excluded(session, context, members, number)
    _log_changes(context, members, found)
    return [device for device in members if may_take_part(context.job, found.get(device.id))]


def fleet_view(session: JobSession, context: JobContext, number: int) -> FleetView:
    def why_excluded(row: Device) -> str:
        found = excluded(session, context, [row], number).get(row.id)
        return found.reason if found else ""

    return FleetView(session, context, number, lambda among: eligible(session, context, number, among), why_excluded)


def _log_changes(context: JobContext, members: Iterable[Device], found: Mapping[str, Exclusion]) -> None:
    """Log the devices whose exclusion has begun, ended or changed its code."""
    codes = {name: exclusion.code for name, exclusion in found.items() if exclusion.code not in ROUTINE}
    for name in (member.id for member in members):
        before = context.exclusions.pop(name, None)
        now = codes.get(name)
        if now is None and before is not None:
            log.info("device %s can be asked to train again", name)
        elif now is not None:
            context.exclusions[name] = now
            if now != before:
                log.info("device %s is not asked to train: %s", name, _sentence(found[name]))


def _sentence(exclusion: Exclusion) -> str:
    """Format an exclusion with an absolute end time, since logs are read later."""
    until = f"; until {time.strftime('%Y-%m-%d %H:%M', time.localtime(exclusion.until))}" if exclusion.until else ""
    return f"{exclusion.reason}{until}{f'; to change this: {exclusion.remedy}' if exclusion.remedy else ''}"
