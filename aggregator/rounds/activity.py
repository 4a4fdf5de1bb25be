"""Describe what a job is doing or waiting for. In a fleet's first minutes, this is the only sign of progress."""

from collections.abc import Collection
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import backbone, classes, quantizing, versions
from bitfleet.aggregator.planner.inputs import TOP, TOP_RUNG
from bitfleet.aggregator.planner.waits import Wait, Why
from bitfleet.aggregator.rounds import closing, kinds, leaves, masked
from bitfleet.aggregator.rounds.moves import ACCEPTING
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import status
from bitfleet.aggregator.scheduler.ladder.activity import of_rungs
from bitfleet.aggregator.scheduler.tasks import count_by_state, has_ended, newest_round, resumes_at, terms_of
from bitfleet.aggregator.storage import stored_devices
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.tables import (
    FINISHED,
    Device,
    Export,
    Model,
    Pause,
    Round,
    RoundState,
    Task,
    TaskState,
)
from bitfleet.common.number_formats import plural, span

FEW: Final = 2
"""The maximum number of devices listed by name."""
_IDLE: Final = "The next version is made when pictures, classes or devices change."


def activity(session: JobSession, context: JobContext) -> str:
    """Describe the job's activity. Empty if the problems and the round number already say everything."""
    current = newest_round(session)
    if current is not None and current.state not in FINISHED:
        return _of_round(session, context, current)
    if has_ended(context.job, current) or session.get(Pause, ()):
        return ""
    if context.fleet.presence.is_settling:
        return str(Wait(Why.RECONNECTING))
    return _outside_hours(context) or _between_rounds(session, context)


def _outside_hours(context: JobContext) -> str:
    if not (at := resumes_at(context)):
        return ""
    return str(Wait(Why.OFF_HOURS, seconds=at - context.fleet.clock(), detail=context.job.hours))


def _between_rounds(session: JobSession, context: JobContext) -> str:
    model = versions.current(session)
    if not model.backbone:
        return ""
    if backbone.features_file(session, model.backbone) is None:
        return quantizing.progress(context, str(TOP))
    if not model.held_out:
        named = classes.standing(session, context)
        if isinstance(named, str):
            return "" if named else "The first round begins as soon as devices have pictures of two classes."
        coming = "Devices will now compute the new features." if model.version else "The first round is about to begin."
        return context.waits_for or coming
    wait = quantizing.as_wait(context)
    waiting = wait.sentence(context.job.rung_name) if wait else context.waits_for
    return delivery(session) or waiting or queued(session, context) or _IDLE


@once_per_reading
def delivery(session: JobSession) -> str:
    """Name a version that online devices have yet to install. Empty if there is none."""
    if behind := stored_devices.count_awaiting_pin(session):
        return f"A pinned version is on its way to {plural(behind, 'device')}."
    for row in versions.released(session).values():
        behind, running = _running(session, row)
        if behind:
            return f"Version {row.version} is on its way: {running} of {running + behind} devices run it."
    return ""


def queued(session: JobSession, context: JobContext) -> str:
    """Name work that is about to go on, between two rounds. Empty if there is none."""
    if busy := next((each for each in of_rungs(session, context) if each.is_busy), None):
        return busy.text
    if context.paced_until > context.fleet.clock():  # the planner does not look for new labels meanwhile
        in_use = {TOP_RUNG, *ladder.in_demand(session, context)}
        for rung, row in versions.released(session).items():
            if rung in in_use and status.assess_version(session, row, context).is_stale:
                return Wait(Why.QUEUED, rung).sentence(context.job.rung_name)
    return ""


def _of_round(session: JobSession, context: JobContext, current: Round) -> str:
    if helpers := [asked.device for asked in masked.awaited(session, current)]:
        return f"Round {current.number} is waiting for the masks of {_named(helpers)}, without a deadline."
    if current.state is RoundState.PLANNED:
        return f"Round {current.number} is about to begin."
    if current.state not in ACCEPTING:
        return f"Round {current.number}: the next version is being made."
    counts = count_by_state(session, current.number)
    at_leaves = leaves.tally(session, context, current)
    sent = counts[TaskState.ACCEPTED] + at_leaves.updates
    asked = counts.total() + at_leaves.devices
    what = kinds.of_round(current).sent.format(rung=context.job.rung_name(terms_of(current).rung))
    awaited = _awaited(session, context, current, at_leaves.awaited)
    return f"Round {current.number}: {sent:,} of {asked:,} devices have sent {what}.{awaited}"


def _awaited(session: JobSession, context: JobContext, current: Round, leaves: int) -> str:
    """Say what a round is waiting for, and for how long at most."""
    own = Task.round == current.number
    left_s = current.deadline_at - context.fleet.clock()
    left_s = min(left_s, current.deadline_s if current.state is RoundState.COLLECTING else context.job.extension_s)
    offline = closing.offline_devices(session, own)
    away = f" {_named(offline)} went offline." if offline else ""
    if current.state is RoundState.OFFERED:
        return " It is waiting for the broker to accept its offers."
    if current.state is RoundState.STARVED:
        retry = f", and will retry in {span(left_s)}" if left_s > 0 else ""
        return f"{away} {_outside_hours(context) or f'The round is waiting for another device to become ready{retry}.'}"
    working = set(session.scalars(select(Task.device).where(own, Task.state.in_(OPEN_TASKS)))) - offline
    awaited = [_named(working)] * bool(working) + [plural(leaves, "leaf aggregator")] * bool(leaves)
    if awaited:
        until = f"{span(left_s)} at most" if left_s > 0 else "as long as there is progress"
        return f" It is waiting for {' and '.join(awaited)}, {until}.{away}"
    if offline:
        grace_s = max(map(context.fleet.presence.grace_left_s, offline))
        return f" It is waiting for {_named(offline)} to come back online, {span(min(left_s, grace_s))} at most."
    return ""


def _named(names: Collection[str]) -> str:
    return " and ".join(sorted(names)) if len(names) <= FEW else plural(len(names), "device")


def _running(session: JobSession, row: Model) -> tuple[int, int]:
    """Count the online, unpinned devices on a version's rung that run another version, and those that run this one."""
    runs = Device.model_digest.in_(select(Export.digest).where(Export.of_job(session), Export.version == row.version))
    follows = devices.belongs(session) & Device.pinned_version.is_(None)
    there = select(runs, func.count()).where(follows, Device.status == "online").group_by(runs)
    counts = {
        bool(is_new): count for is_new, count in session.execute(there.where(Device.precision.in_(row.precisions)))
    }
    return counts.get(False, 0), counts.get(True, 0)
