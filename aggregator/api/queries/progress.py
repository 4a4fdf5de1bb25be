"""Reads what a pretrained fleet is working on, and how long that will take."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import median
from typing import Final, NamedTuple

from sqlalchemy import select

from bitfleet.aggregator.api.queries.end_of_work import work_left
from bitfleet.aggregator.api.views.fleet import Progress
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import quantizing, versions
from bitfleet.aggregator.planner.records import DeviceReport
from bitfleet.aggregator.planner.runs import RunKind
from bitfleet.aggregator.planner.waits import NAMED
from bitfleet.aggregator.rounds import activity
from bitfleet.aggregator.scheduler.ladder import fine_tuning
from bitfleet.aggregator.scheduler.ladder.activity import of_rungs
from bitfleet.aggregator.scheduler.ladder.fine_tuning import began_at, schedule_of
from bitfleet.aggregator.scheduler.tasks import newest_round, resumes_at, terms_of
from bitfleet.aggregator.storage import columns, entries, stored_rounds
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.tables import (
    FINISHED,
    Device,
    Model,
    Pause,
    Round,
    RoundCode,
    RoundState,
    Task,
)
from bitfleet.common.spelling import spell
from bitfleet.protocol.model.rungs import with_pixels
from bitfleet.protocol.wire.messages import Status

_EARLIER_ROUNDS: Final = 3
"""Older rounds had other devices or pictures."""
_SAMPLE: Final = 200
"""Devices whose progress is read. More would slow down the page of a large fleet."""
_LEAST_PROGRESS: Final = 0.1
"""Before that, a device's pace is mostly that of loading the model."""
_OVERDUE: Final = 1.5
_SLACK_S: Final = 30.0
"""An estimate is dropped once a round has taken `_OVERDUE` times as long, plus this for sending and merging."""


class _Worker(NamedTuple):
    """A device that works on a round, and its last report."""

    name: str
    seen_at: float
    report: DeviceReport


def progress_view(session: JobSession, context: JobContext) -> Progress:
    now = _present_work(session, context)
    if now.is_idle:
        return now
    tuning = fine_tuning.under_way(session)
    step_s = _own_s(session, tuning, _working(session, tuning)) if tuning else None
    return replace(now, work_left=work_left(session, context, of_rungs(session, context), step_s))


def _present_work(session: JobSession, context: JobContext) -> Progress:
    current = newest_round(session)
    if current is not None and current.state is RoundState.STARVED:
        return Progress("Waiting for devices")
    if current is not None and current.state not in FINISHED:
        return _of_round(session, context, current)
    paused = fine_tuning.under_way(session)
    if paused is not None and fine_tuning.fleet_progress(session, context, paused).working:
        return _of_round(session, context, paused)
    return _between_rounds(session, context)


def _between_rounds(session: JobSession, context: JobContext) -> Progress:
    if session.get(Pause, ()):
        return Progress("Paused")
    if running := quantizing.as_wait(context):
        return Progress("Quantizing the network", done=running.done)
    if activity.delivery(session):
        return Progress("Delivering a version")
    if (
        context.waits_for
        or resumes_at(context)
        or versions.candidates(session)
        or not versions.current(session).held_out
        or activity.queued(session, context)
    ):
        return Progress("Waiting")
    return Progress("Up to date", is_idle=True)


def _of_round(session: JobSession, context: JobContext, current: Round) -> Progress:
    base = session.get_one(Model, current.base_version)
    rung = base.rung
    name = with_pixels(rung, context.network_of(base.backbone))
    working = _working(session, current)
    start_at = began_at(session, current)
    own_s = _own_s(session, current, working)
    saving = [each for each in working if each.report.is_saving_energy and current.kind == RoundCode.TUNE]
    waits = tuple(_waits(context, saving))
    usual_s = _usual_s(session, current, rung)
    round_s = usual_s if own_s is None else own_s
    elapsed_s = context.fleet.clock() - start_at
    left_s = None
    if round_s is not None and elapsed_s <= _OVERDUE * round_s + _SLACK_S and not saving:
        left_s = max(round_s - elapsed_s, 0.0)
    if current.kind != RoundCode.TUNE:
        return Progress(_title(current, base, name), is_timed=True, left_s=left_s, waits=waits)
    place = schedule_of(current)
    if left_s is not None:
        left_s += (place.rounds - place.done - 1) * (usual_s or own_s or 0.0)
    done = (place.done + min((each.report.progress for each in working), default=0.0)) / place.rounds
    label = "Step" if place.run.kind is RunKind.FIRST else f"{place.run.kind.capitalize()} run, step"
    step = f"{label} {place.done + 1} of {place.rounds}."
    left_out = tuple((entries.LEFT_OUT.get(session) or {}).get(rung, ()))
    return Progress(f"Fine-tuning {name}", step, done, is_timed=True, left_s=left_s, waits=waits, left_out=left_out)


def _waits(context: JobContext, saving: Sequence[_Worker]) -> Iterator[str]:
    for each in saving[:NAMED]:
        yield f"{each.name} is at {each.report.progress:.0%} of this step: {each.report.note}."
    if saving:
        yield f"To go faster, add a device on mains power, or run: {spell('training-budget')} {saving[0].name} mains"
    if running := quantizing.as_wait(context):
        yield running.sentence(context.job.rung_name)


def _title(current: Round, base: Model, rung: str) -> str:
    if current.kind == RoundCode.SCORE:
        return f"Measuring the accuracy of {rung}"
    if terms_of(current).is_turning:
        return f"Trying flips for {rung}"
    if base.on_trial:
        return f"Preparing {'the fine-tuned ' if base.trained else ''}{rung}"
    return f"Updating {rung}" if base.held_out else "Making the first model"


def _working(session: JobSession, current: Round) -> list[_Worker]:
    """List the devices that have reported on their task. The slowest sets the round's pace."""
    rows = select(Task.id, Device.id, Device.seen_at, Device.telemetry).join(Device, Task.device == Device.id)
    is_working = Task.state.in_(OPEN_TASKS) & (Device.status == Status.ONLINE.value)
    rounds = stored_rounds.select_with_pauses(current) if current.kind == RoundCode.TUNE else [current.number]
    rows = rows.where(Task.round.in_(rounds), is_working).limit(_SAMPLE)
    found = []
    for task, name, seen_at, telemetry in session.execute(rows):
        report = DeviceReport.view(telemetry)
        if report.task == task:
            found.append(_Worker(name, seen_at, report))
    return found


def _own_s(session: JobSession, current: Round, working: Sequence[_Worker]) -> float | None:
    """Return how long a round will take at the pace of its slowest device."""
    start_at = began_at(session, current)
    under_way = [each for each in working if each.report.progress >= _LEAST_PROGRESS]
    return max(((each.seen_at - start_at) / each.report.progress for each in under_way), default=None)


def _usual_s(session: JobSession, current: Round, rung: str) -> float | None:
    """Return how long this rung's last rounds of the same kind took, scaled to this round's length.

    Sums have no usual time: a new backbone takes a pass over all pictures, and a new label takes a moment.
    """
    if current.kind == RoundCode.SOLVE:
        return None
    is_alike = (Round.kind == current.kind) & (columns.ROUND_RUNG == rung) & (Round.state == RoundState.ANNOUNCED)
    earlier = session.scalars(select(Round).where(is_alike).order_by(Round.number.desc()).limit(_EARLIER_ROUNDS)).all()
    durations_s = [(row.closed_at - began_at(session, row)) / terms_of(row).length for row in earlier if row.closed_at]
    return median(durations_s) * terms_of(current).length if durations_s else None
