"""The ladder in the API: each rung's accuracy and energy, and where devices and their budgets stand."""

from collections import Counter, defaultdict
from contextlib import suppress
from http import HTTPStatus
from statistics import median
from typing import Annotated, Final

from fastapi import Path
from pydantic import BaseModel, ConfigDict, Field, StrictBool
from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.auth import JobApiDep
from bitfleet.aggregator.api.routing import MISSING, reading_router, writing_router
from bitfleet.aggregator.api.words import rung_namer
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.model_states import RungActivity
from bitfleet.aggregator.models import evaluation, exports, versions
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.accuracy import ModelAccuracy
from bitfleet.aggregator.planner.records import Alternative
from bitfleet.aggregator.planner.rungs.reasons import Blocked
from bitfleet.aggregator.scheduler.ladder import activity, flipping, requests, status
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Export, Model
from bitfleet.protocol.classifier import model_labelled
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.model.rungs import network_of, network_title, parse_rung

SAMPLE: Final = 50
"""Devices that are listed, and whose energy is used. More would not fit into a chart."""
RungName = Annotated[str, Path(max_length=32, examples=["W4A4@96"])]
reading = reading_router()
writing = writing_router()


class RungView(BaseModel):
    """A precision and an input size, with the newest version of it that devices have measured."""

    precision: str
    pixels: int = Field(description="width of the network's input")
    version: int | None = Field(description="null until devices have measured it")
    accuracy: float | None = Field(description="the value of `accuracy_record`")
    accuracy_record: ModelAccuracy | None = None
    pictures: int
    trained: bool
    model_labelled: int = Field(
        default=0, description="pictures that the top rung has labelled for it; they are not part of the accuracy"
    )
    objection: str = Field(description="why no device may run it; empty if they may")
    objection_code: Blocked | None = Field(default=None, description="the same as a code")
    model_bytes: int | None
    energy_mj: float | None = Field(
        description="of one inference, as the median over the listed devices that have run it"
    )
    picture_mj: float | None = Field(default=None, description="the same for a whole picture, with reading it")
    latency_ms: float | None = Field(default=None, description="of one inference, from the same devices")
    source: str = Field(description="of the energy: measured, modelled or predicted")
    devices: int = Field(description="number of devices that are assigned to it")
    export_only: bool = Field(default=False, description="it was requested, but is not in the job's `precisions`")
    activity: RungActivity | None = None

    @property
    def name(self) -> str:
        return f"{self.precision.partition('@')[0]}@{self.pixels}"


class RungRequest(BaseModel):
    """What to do for a rung besides making it and keeping it up to date."""

    model_config = ConfigDict(extra="forbid")

    train: StrictBool = False
    once: StrictBool = Field(default=False, description="only make it, as for an export; other requests stay")


class PlaceView(BaseModel):
    """A device on its rung."""

    device: str
    precision: str
    energy_mj: float = Field(description="of one inference")
    budget_mj: float | None = Field(description="what its budget allows for one inference; null on mains power")
    picture_mj: float = Field(default=0.0, description="of a whole picture, with reading it")
    picture_budget_mj: float | None = Field(default=None, description="what its budget allows for that")


class LadderView(BaseModel):
    """The rungs from the top, and the first 50 devices. Both are empty if the job trains from scratch."""

    rungs: list[RungView]
    devices: list[PlaceView]
    network: str = Field(default="", examples=["ResNet18"])
    architecture: str = ""
    turns: str = Field(default="", description="which flips the job learns from, in words")

    def named(self, rung: str) -> str:
        return rung_namer(self.architecture)(rung)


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
    for row in session.scalars(rows):
        for need in row.choice.alternatives:
            costs[need.precision].append(need)
            if need.precision == row.precision:
                places.append(_place(row, need))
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
        precision=row.precision,
        energy_mj=need.energy_mj,
        budget_mj=None if allowed_mj is None else max(0.0, allowed_mj - reading_mj),
        picture_mj=need.energy_mj + reading_mj,
        picture_budget_mj=allowed_mj,
    )


@reading.get("/ladder", name="ladder", responses=MISSING)
def get_ladder(api: JobApiDep) -> LadderView:
    """The models that devices can choose from, with their accuracy, energy and activity."""
    with api.context.store.reading() as session:
        return ladder_view(session, api.context.job, context=api.context)


@writing.put("/ladder/{name}/request", responses=MISSING)
def request_rung(api: JobApiDep, name: RungName, body: RungRequest) -> RungActivity:
    """Make a rung, keep it up to date, and fine-tune it if asked, even if no device needs it."""
    rung = api.job_command(requests.request_rung, name, train=body.train, once=body.once)
    with api.context.store.reading() as session:
        return next(each for each in activity.of_rungs(session, api.context) if each.rung == rung)


@writing.delete("/ladder/{name}/request", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def cancel_rung_request(api: JobApiDep, name: RungName) -> None:
    """Cancel the request for a rung. It is then kept up to date only while devices need it."""
    api.job_command(requests.cancel_rung_request, name)
