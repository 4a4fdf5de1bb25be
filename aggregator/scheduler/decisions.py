"""Write the planner's choice of rungs to the devices, and offer them the models that follow from it."""

import logging
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import exports, versions
from bitfleet.aggregator.planner.rungs import choice, standing
from bitfleet.aggregator.planner.rungs.choice import Assignment
from bitfleet.aggregator.planner.rungs.ladder import LadderMenu
from bitfleet.aggregator.planner.rungs.profiles import Profiles
from bitfleet.aggregator.scheduler import snapshot
from bitfleet.aggregator.scheduler.ladder import fixed_rungs, status
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.job_state import stored_devices
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model

NOTICEABLE: Final = 0.02
"""A change in a rung's accuracy that makes a large fleet choose again."""

log = logging.getLogger("bitfleet.aggregator")

Choices = list[tuple[Device, Assignment]]


def assign(session: JobSession, job: Job, *rows: Device) -> None:
    """Choose rungs for some devices. The others keep theirs, and their share of the fleet's limits."""
    with _reporting_duration(job, rows):
        fleet = snapshot.read_rungs(session, job, rows)
        apply(zip(rows, choice.choose_rungs(fleet), strict=True))
    if fleet.others and isinstance(fleet.menu, LadderMenu):
        session.once(snapshot.read_plans).update(fleet.others, rows)


def choose_all(session: JobSession, job: Job, trained: Collection[str], *, over: bool) -> Choices:
    """Choose for all devices together, for a model with `trained` precisions. Nothing is written until `apply`."""
    rows = devices.members(session)
    fleet = snapshot.read_rungs(session, job, rows, is_everyone=True, model=Profiles(job, trained, over))
    return list(zip(rows, choice.choose_rungs(fleet), strict=True))


def apply(choices: Iterable[tuple[Device, Assignment]]) -> list[Device]:
    """Write the choices to the device rows, and return the rows that changed."""
    changed = []
    for device, new in choices:
        if (new.precision, new.reason, new.choice.stored) != (device.precision, device.reason, device.choice.stored):
            device.precision = new.precision
            device.reason = new.reason
            device.choice = new.choice
            device.planned_work_j = new.day.work_j if new.day else None
            changed.append(device)
    return changed


def choose_all_again(session: JobSession, context: JobContext) -> set[str]:
    """Choose every device's rung again, and return the rungs of those whose choice has changed.

    A large fleet chooses only if the ladder has changed much. Unless its devices share a limit, this only asks
    `choose_next_rungs` to do so.
    """
    job = context.job
    # Choosing again also passes on what others have left of a shared limit, which is worth more time.
    is_large = stored_devices.count_members(session) > (devices.PORTION if job.chooses_together else devices.PER_TURN)
    statuses = status.of_rungs(session, job, fixed_rungs.unlisted(session, job))
    shape: list[object] = [each.rating and round(each.rating.accuracy / NOTICEABLE) for each in statuses.values()]
    shape += [(name, standing.objections_for(statuses, name)) for name in statuses]
    shape += [(each.leads, each.is_trained) for each in statuses.values()]
    if is_large and shape == context.chosen_for:
        return set()
    moved = set[str]()
    if is_large and not job.chooses_together:
        entries.CHOSEN_UP_TO.put(session, "")
    else:
        moved = _choose_again(session, job, devices.members(session))
    context.chosen_for = shape
    return moved


def choose_next_rungs(context: JobContext) -> bool:
    """Choose and offer the rungs of a large fleet's next few devices. Return whether that was due."""
    with context.store.reading() as session:
        after = entries.CHOSEN_UP_TO.get(session)
        if after is None:
            return False
        names = stored_devices.names_after(session, after, devices.PER_TURN)
    with context.store.transaction() as session:
        if not names:
            entries.CHOSEN_UP_TO.delete(session)
            return True
        among = Device.id.between(names[0], names[-1])
        _choose_again(session, context.job, devices.members(session, among))
        for row in versions.released(session).values():
            exports.offer_to_members(session, context, row.version, among=among)
        entries.CHOSEN_UP_TO.put(session, names[-1])
    return True


def _choose_again(session: JobSession, job: Job, rows: Sequence[Device]) -> set[str]:
    """Return the rungs of the devices that need a new offer."""
    if not rows:
        return set()
    before = {row.id: _offered_with(row) for row in rows}
    snapshot.forget_rungs(session)
    with _reporting_duration(job, rows):
        fleet = snapshot.read_rungs(session, job, rows, is_everyone=True)
        changed = apply(zip(rows, choice.choose_rungs(fleet), strict=True))
        session.flush()
    return {row.precision for row in changed if _offered_with(row) != before[row.id]}


@contextmanager
def _reporting_duration(job: Job, rows: Sequence[Device]) -> Iterator[None]:
    """A joint choice cannot be divided into turns, so the log says how long it has held up the fleet."""
    began_s = time.monotonic()
    yield
    if job.chooses_together and len(rows) > devices.PER_TURN:
        log.info("chose the rungs of %d devices together, in %.1f s", len(rows), time.monotonic() - began_s)


def offer_rungs(session: JobSession, context: JobContext, number: int | None = None, made: Model | None = None) -> None:
    """Choose rungs again, and offer what has changed, or was just `made`. Round `number` waits for the offers."""
    session.flush()
    moved = choose_all_again(session, context)
    if entries.CHOSEN_UP_TO.get(session) == "":  # each device gets its offer together with its rung
        return
    for row in versions.released(session).values():
        if row is made or not moved.isdisjoint(row.precisions):
            exports.offer_to_members(session, context, row.version, round=number)


def _offered_with(row: Device) -> tuple[str, int, str]:
    return row.precision, row.choice.most_per_day, row.choice.backend
