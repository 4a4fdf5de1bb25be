"""Reads a pretrained fleet's ladder: its rungs, and the devices on them."""

from collections import Counter, defaultdict
from contextlib import suppress
from functools import cache, partial
from statistics import median
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.views.models import LadderView, PlaceView, RungView
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import deployed, evaluation, exports, pins, versions
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.accuracy import ModelAccuracy
from bitfleet.aggregator.planner.records import Alternative
from bitfleet.aggregator.scheduler.ladder import activity, flipping, requests, status
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import (
    Device,
    Export,
    Model,
)
from bitfleet.protocol.classifier import model_labelled
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.model.rungs import network_of, network_title, parse_rung

SAMPLE: Final = 50
"""Devices that are listed, and whose energy is used. More would not fit into a chart."""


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
    accuracy_of = cache(partial(evaluation.accuracy_of, session, context))
    for row in sample:
        for need in row.choice.alternatives:
            costs[need.precision].append(need)
        if running := row.choice.alternative(runs[row.id]) or row.choice.alternative(row.precision):
            held = pins.held_version(session, row)
            places.append(_place(row, running, held, accuracy_of(held) if held else None))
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


def _place(row: Device, need: Alternative, held: Model | None, held_accuracy: ModelAccuracy | None) -> PlaceView:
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
        pinned_version=held.version if held else None,
        pinned_accuracy=held_accuracy,
    )
