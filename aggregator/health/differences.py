"""Compare what a pretrained fleet has with what it should have.

The other rules know causes. This one knows only the goal, and so also notices a cause that nobody has listed. Every
label makes a difference for a moment, so a difference is a problem only when nothing has moved towards closing it.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from sqlalchemy import select, tuple_

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.problem import job_option, subject
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.judging import Change
from bitfleet.aggregator.planner.selection import AT_WORK, ENERGY
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.problems import Kind, Problem, Severity
from bitfleet.aggregator.rounds import eligibility, schedulers
from bitfleet.aggregator.scheduler import ladder, tasks
from bitfleet.aggregator.scheduler.ladder import status, wanted_sums
from bitfleet.aggregator.scheduler.tasks import has_ended, newest_round
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, DeviceSums, Export, Model, Pause
from bitfleet.common.spelling import spell
from bitfleet.protocol.wire.messages import Status

GRACE_S: Final = 2 * wanted_sums.WAIT_S
"""How long a difference may stand still: the open round may have to end before the one that closes it."""
TURNS: Final = 3
"""A large fleet also gets its longest pause, and the time of this many versions, since its rungs take turns."""
COMPARE_EVERY_S: Final = 20.0
"""Comparing reads a column of every device, and the page asks far more often."""


class DriftKind(Enum):
    """What is not as it should be."""

    LAYERS = auto()
    """A rung in use has withdrawn layers."""
    RELEASE = auto()
    """A restored or approved version has not been released."""
    CLASSIFIER = auto()
    """A rung in use was solved from other sums or names than the stored ones."""
    FLIPS = auto()
    """A rung in use has flipped copies that are no longer allowed."""
    SUMS = auto()
    """An online device has other pictures than its stored sums."""
    MODEL = auto()
    """A device that is online, or has left without energy, does not run its rung's newest file."""
    PIN = auto()
    """The same for a pinned device and its pinned file."""


@dataclass(frozen=True, slots=True)
class Difference:
    """`state` changes with every step towards closing it. It then counts as a new difference."""

    kind: DriftKind
    rung: str
    state: object
    device: str = ""
    waits_for_energy: bool = False


_SUMMARIES: Final[Mapping[DriftKind, str]] = {
    DriftKind.LAYERS: "The model at {rungs} still has layers from before a reset, or from a forgotten device",
    DriftKind.RELEASE: "New or restored layers for {rungs} have not been released",
    DriftKind.CLASSIFIER: "The model at {rungs} lacks the newest pictures or class names",
    DriftKind.FLIPS: "The model at {rungs} has mirrored copies that are no longer allowed, until all devices connect",
    DriftKind.SUMS: "The model at {rungs} lacks the newest pictures of {devices}",
    DriftKind.MODEL: "The newest model at {rungs} has not reached {devices}",
    DriftKind.PIN: "The pinned model at {rungs} has not reached {devices}",
}
_PUT_OFF: Final = {
    DriftKind.SUMS: "send feature sums",
    DriftKind.MODEL: "install the newest model",
    DriftKind.PIN: "install the pinned model",
}


def problems(session: JobSession, context: JobContext, known: Sequence[Problem]) -> Iterator[Problem]:
    """Report the differences that stand still, except for devices that a `known` problem already names."""
    causes = (problem for problem in known if problem.needs_attention and problem.kind is not Kind.AWAITS_RUNG)
    named = {name for problem in causes for name in problem.devices}
    by_kind = defaultdict[DriftKind, dict[Difference, float]](dict)
    for difference, age_s in _overdue(session, context).items():
        if difference.device not in named:
            by_kind[difference.kind][difference] = age_s
    for kind, ages_s in by_kind.items():
        yield _problem(session, context, kind, ages_s)
    yield from _waiting_for_energy(context)


def _waiting_for_energy(context: JobContext) -> Iterator[Problem]:
    """This may last for days, so it is taken from the last comparison."""
    ages_s = context.differences.ages_s(context.fleet.monotonic())
    waiting = [each for each in ages_s if each.waits_for_energy]
    if not waiting:
        return
    names = tuple(sorted({each.device for each in waiting}))
    work = " and ".join(sorted({_PUT_OFF[each.kind] for each in waiting}))
    summary = f"{subject(names)} {'waits' if len(names) == 1 else 'wait'} for energy to {work}"
    remedy = "Wait, or raise the budget."
    command = spell("explain", names[0])
    since = context.fleet.clock() - max(ages_s[each] for each in waiting)
    yield Problem(Kind.WAITS_FOR_ENERGY, Severity.INFO, summary, remedy, command, "set_budget", since, devices=names)


def _overdue(session: JobSession, context: JobContext) -> dict[Difference, float]:
    """Compare again if that is due, and return the age of each difference that is past its grace time."""
    if context.fleet.presence.is_settling:
        return {}
    now_s = context.fleet.monotonic()
    watch = context.differences
    if not watch.is_overdue and now_s - watch.compared_s < COMPARE_EVERY_S:
        return {}
    found = list(_differences(session, context))
    if found:
        lacks_energy = columns.LACKS_ENERGY | columns.HAS_PUT_OFF
        lacking = set(session.scalars(select(Device.id).where(devices.belongs(session), lacks_energy)))
        found = [replace(each, waits_for_energy=True) if each.device in lacking else each for each in found]
    ages_s = watch.follow(found, now_s)
    grace_s = _grace_s(session, context) if found else GRACE_S
    overdue = {each: age_s for each, age_s in ages_s.items() if age_s >= grace_s and not each.waits_for_energy}
    watch.is_overdue = bool(overdue)
    return overdue


def _grace_s(session: JobSession, context: JobContext) -> float:
    return GRACE_S + (wanted_sums.TRAINING_PACES + TURNS) * wanted_sums.fleet_pace_s(session, context)


def _differences(session: JobSession, context: JobContext) -> Iterator[Difference]:
    released = versions.released(session)
    if not released[TOP_RUNG].held_out:
        return  # other problems say why there is no model yet
    wanted = ladder.in_demand(session, context)
    in_use = [row for row in released.values() if row.is_top or row.rung in wanted]
    yield from _of_files(session, in_use)
    if context.job.helpers or not _has_rounds(session, context):  # masked sums wait for enough devices
        return
    for row in in_use:
        yield from _of_sums(session, context, row)
    if schedulers.of(context).plans_rungs:
        explained = {wait.rung for wait in context.waits if wait.why is Why.LACKS_ENERGY}
        for each in _of_versions(session, context, in_use):
            if each.kind is DriftKind.LAYERS or each.rung not in explained:  # withdrawn layers always matter
                yield each


def _has_rounds(session: JobSession, context: JobContext) -> bool:
    return not (session.get(Pause, ()) or tasks.resumes_at(context) or has_ended(context.job, newest_round(session)))


def _of_files(session: JobSession, in_use: Collection[Model]) -> Iterator[Difference]:
    files = select(Export.precision, Export.digest).where(Export.version.in_([row.version for row in in_use]))
    right = [tuple(each) for each in session.execute(files)]
    lacks_latest = Device.pinned_version.is_(None) & tuple_(Device.precision, Device.model_digest).not_in(right)
    is_wrong = lacks_latest | ((Device.pinned_digest != "") & ~Device.has_pinned_file)
    is_compared = devices.belongs(session) & ((Device.status == Status.ONLINE.value) | columns.LACKS_ENERGY)
    rows = select(Device.id, Device.precision, Device.model_digest, Device.pinned_digest)
    for name, precision, runs, pinned in session.execute(rows.where(is_compared, Device.precision != "", is_wrong)):
        yield Difference(DriftKind.PIN if pinned else DriftKind.MODEL, precision, runs, name)


def _of_sums(session: JobSession, context: JobContext, row: Model) -> Iterator[Difference]:
    outdated = wanted_sums.outdated_devices(session, row)
    if not outdated:
        return
    is_online = devices.belongs(session) & (Device.status == Status.ONLINE.value)
    moved_at = _moved_at(session, context, row)
    for name in outdated.intersection(session.scalars(select(Device.id).where(is_online))):
        yield Difference(DriftKind.SUMS, row.rung, moved_at.get(name), name)


def _of_versions(session: JobSession, context: JobContext, in_use: Collection[Model]) -> Iterator[Difference]:
    for row in in_use:
        assessed = status.assess_version(session, row, context)
        if Change.BACKBONE in assessed.changes:
            yield Difference(DriftKind.LAYERS, row.rung, row.backbone)
        if assessed.needs_solving:
            yield Difference(DriftKind.CLASSIFIER, row.rung, row.version)
        elif Change.FLIPS in assessed.changes:
            yield Difference(DriftKind.FLIPS, row.rung, row.backbone)
    for row in versions.candidates(session):
        if row.is_approved:
            progress = max(_moved_at(session, context, row).values(), default=0.0)
            yield Difference(DriftKind.RELEASE, row.rung, (row.backbone, progress))


def _moved_at(session: JobSession, context: JobContext, row: Model) -> dict[str, float]:
    """Return when each device has last sent sums for a version's backbone, or reported progress on them."""
    sent = select(DeviceSums.device, DeviceSums.received_at).where(DeviceSums.backbone == row.backbone)
    tasks = [task.id for task in wanted_sums.open_tasks(session, context, [row.backbone])]
    working = select(Device.id, columns.MOVED_AT).where(columns.TASK.in_(tasks))
    return {name: at or 0.0 for rows in (sent, working) for name, at in session.execute(rows)}


def _problem(session: JobSession, context: JobContext, kind: DriftKind, ages_s: Mapping[Difference, float]) -> Problem:
    names = tuple(sorted({each.device for each in ages_s} - {""}))
    rungs = " and ".join(sorted({context.job.rung_name(each.rung) for each in ages_s}))
    summary = _SUMMARIES[kind].format(rungs=rungs, devices=subject(names) if names else "")
    since = context.fleet.clock() - max(ages_s.values())
    if not names:
        command = spell("rounds", job_option(context.name))
        remedy = "Check the recent rounds and the aggregator's log."
        return Problem(Kind.OUT_OF_DATE, Severity.WARNING, summary, remedy, command, since=since)
    if kind is DriftKind.SUMS:
        summary += _why_not_asked(session, context, names[0])
    command = spell("logs", names[0])
    remedy = "Check the device's log."
    return Problem(Kind.OUT_OF_DATE, Severity.WARNING, summary, remedy, command, "log_of_device", since, devices=names)


def _why_not_asked(session: JobSession, context: JobContext, name: str) -> str:
    found = eligibility.excluded_of_all_jobs(session, context.fleet, [session.get_one(Device, name)]).get(name)
    if found is None or found.code in {AT_WORK, ENERGY}:  # neither holds up sums
        return ""
    return f": {name} is not asked, because {found.reason}"
