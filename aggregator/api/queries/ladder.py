"""Reads a pretrained fleet's ladder, what it is working on, and how long that will take."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from statistics import median
from typing import Final, NamedTuple

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.views.fleet import Progress
from bitfleet.aggregator.api.views.models import LadderView, PlaceView, RungView
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import deployed, evaluation, exports, quantizing, versions
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.records import Alternative, DeviceReport
from bitfleet.aggregator.planner.runs import RunKind
from bitfleet.aggregator.planner.waits import NAMED
from bitfleet.aggregator.scheduler.ladder import activity, fine_tuning, flipping, requests, status
from bitfleet.aggregator.scheduler.ladder.fine_tuning import began_at, schedule_of
from bitfleet.aggregator.scheduler.tasks import newest_round, resumes_at, terms_of
from bitfleet.aggregator.storage import columns, entries, stored_rounds
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.tables import (
    FINISHED,
    Device,
    Export,
    Model,
    Pause,
    Round,
    RoundCode,
    RoundState,
    Task,
)
from bitfleet.common.spelling import spell
from bitfleet.protocol.classifier import model_labelled
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.model.rungs import network_of, network_title, parse_rung, with_pixels
from bitfleet.protocol.wire.messages import Status

SAMPLE: Final = 50
"""Devices that are listed, and whose energy is used. More would not fit into a chart."""

_EARLIER_ROUNDS: Final = 3
"""Older rounds had other devices or pictures."""
_SAMPLE: Final = 200
"""Devices whose progress is read. More would slow down the page of a large fleet."""
_LEAST_PROGRESS: Final = 0.1
"""Before that, a device's pace is mostly that of loading the model."""
_OVERDUE: Final = 1.5
_SLACK_S: Final = 30.0
"""An estimate is dropped once a round has taken `_OVERDUE` times as long, plus this for sending and merging."""


def ladder_view(
    session: JobSession, job: Job, only: str | None = None, context: JobContext | None = None
) -> LadderView:
    """Describe the ladder, with the energies of the fleet or of `only` one device."""
    if (newest := versions.newest(session)) is None or not newest.backbone:
        return LadderView(rungs=[], devices=[])
    members = devices.belongs(session) & (Device.precision != "")
    rows = select(Device).where(members if only is None else Device.id == only).order_by(Device.id).limit(SAMPLE)
    costs = defaultdict[str, list[Alternative]](list)
    places = []
    sample = session.scalars(rows).all()
    runs = deployed.precisions(session, sample)
    for row in sample:
        for need in row.choice.alternatives:
            costs[need.precision].append(need)
        if running := row.choice.alternative(runs[row.id]) or row.choice.alternative(row.precision):
            places.append(_place(row, running))
    counts = Counter(session.scalars(select(Device.precision).where(members)))
    statuses = status.of_rungs(session, job, requests.unlisted_rungs(session, job))
    accuracies = evaluation.of_rungs(session, context)
    activities = {each.rung: each for each in activity.of_rungs(session, context)} if context else {}
    rungs = []
    for name in statuses:
        rung = parse_rung(name)
        rating = statuses[name].rating
        blocked = statuses[name].blocked_reason
        needs = [need for need in costs[name] if need.source != Source.PREDICTED] or costs[name]
        latencies_ms = [need.latency_ms for need in needs if need.latency_ms]
        file = session.get(Export, (rating.version, name)) if rating else None
        accuracy = accuracies.get(name)
        rungs.append(
            RungView(
                precision=name,
                pixels=network_of(rung, job.network).input_shape[2],
                version=rating.version if rating else None,
                accuracy=accuracy.value if accuracy else None,
                accuracy_record=accuracy,
                pictures=accuracy.pictures if accuracy else 0,
                trained=statuses[name].is_trained,
                model_labelled=_model_labelled(session, context, rating.version) if context and rating else 0,
                objection=str(blocked or ""),
                objection_code=blocked.code if blocked else None,
                model_bytes=file.model_bytes if file else None,
                energy_mj=median(need.energy_mj for need in needs) if needs else None,
                picture_mj=median(need.energy_mj + (need.reading_mj or 0.0) for need in needs) if needs else None,
                latency_ms=median(latencies_ms) if latencies_ms else None,
                source=" or ".join(sorted({need.source for need in needs})),
                devices=counts[name],
                export_only=rung not in job.rungs and not counts[name],
                activity=activities.get(name),
            )
        )
    return LadderView(
        rungs=rungs,
        devices=places,
        network=network_title(job.network),
        architecture=job.architecture,
        turns=flipping.describe_job(session, context) if context else "",
    )


def _model_labelled(session: JobSession, context: JobContext, version: int) -> int:
    row = session.get_one(Model, version)
    with suppress(BlobError):  # it is being repaired
        return int(exports.confidence_facts(context.fleet.blobs, row, row.rung).get(model_labelled.COUNT, 0))
    return 0


def _place(row: Device, need: Alternative) -> PlaceView:
    for_pictures_j = budgets.for_answers_j(row)
    pictures = row.choice.inferences_per_day
    reading_mj = budgets.reading_mj_of(row, need)
    allowed_mj = for_pictures_j * MJ_PER_J / pictures if for_pictures_j is not None and pictures else None
    return PlaceView(
        device=row.id,
        display_name=row.display_name,
        precision=need.precision,
        moving_to="" if need.precision == row.precision else row.precision,
        energy_mj=need.energy_mj,
        budget_mj=None if allowed_mj is None else max(0.0, allowed_mj - reading_mj),
        picture_mj=need.energy_mj + reading_mj,
        picture_budget_mj=allowed_mj,
    )


# --- progress ---


class _Worker(NamedTuple):
    """A device that works on a round, and its last report."""

    name: str
    seen_at: float
    report: DeviceReport


def progress_view(session: JobSession, context: JobContext) -> Progress:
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
    if (
        context.waits_for
        or resumes_at(context)
        or versions.candidates(session)
        or not versions.current(session).held_out
    ):
        return Progress("Waiting")
    return Progress("Up to date", is_idle=True)


def _of_round(session: JobSession, context: JobContext, current: Round) -> Progress:
    base = session.get_one(Model, current.base_version)
    rung = base.rung
    name = with_pixels(rung, context.network_of(base.backbone))
    working = _working(session, current)
    start_at = began_at(session, current)
    under_way = [each for each in working if each.report.progress >= _LEAST_PROGRESS]
    own_s = max(((each.seen_at - start_at) / each.report.progress for each in under_way), default=None)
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
