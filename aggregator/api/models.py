"""Model versions, their accuracy and their classes in the API: response models, queries, commands and routes."""

from http import HTTPStatus
from typing import Annotated, Self

from fastapi import HTTPException
from pydantic import BaseModel, ConfigDict, Field, model_validator
from sqlalchemy import ColumnElement, select

from bitfleet.aggregator import rounds
from bitfleet.aggregator.api import fleet_commands
from bitfleet.aggregator.api.auth import ApiDep, JobApiDep
from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.ladder import RungName
from bitfleet.aggregator.api.paging import ALL, PAGED, Page, PagerDep, Window, page_of, view
from bitfleet.aggregator.api.rounds import RoundAnswer
from bitfleet.aggregator.api.routing import MISSING, Number, found, open_to_all, reading_router, writing_router
from bitfleet.aggregator.api.rung_spelling import rung_namer_at
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.health import Kind, accuracy
from bitfleet.aggregator.health.accuracy import Incident
from bitfleet.aggregator.models import evaluation, forgotten, ratings
from bitfleet.aggregator.models.evaluation import Evaluation
from bitfleet.aggregator.planner.accuracy import ModelAccuracy
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import gate
from bitfleet.aggregator.scheduler import quarantine
from bitfleet.aggregator.scheduler.ladder import label_check
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Export, Model, Round
from bitfleet.protocol.model.architecture import network_table
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.model.rungs import precision_of
from bitfleet.protocol.wire.messages import MAX_CLASS_NAME, MAX_CLASSES

TensorRow = tuple[str, list[int], str]
LISTED = (
    Model.released.is_(True),
    Model.version.in_(select(Export.version)),
    (Model.backbone == "") | (Model.held_out != ""),
)
"""The conditions for a released version that has files, and is a complete model rather than just a backbone."""
reading = reading_router()
writing = writing_router()


class ExportView(BaseModel):
    """A checked ONNX file; fetch it as a blob by its digest."""

    precision: str
    name: str = Field(default="", description="for people: a rung always has its pixels, as in W8A8@224")
    digest: str
    model_bytes: int
    accuracy: float | None = Field(description="of the integer model on the hold-out set")
    pictures: int = Field(description="number of pictures on which it matched the integer reference")


class NetworkTable(BaseModel):
    """A network as data, for agents in other languages."""

    architecture: str
    digest: str = Field(description="SHA-256 of the layers, joined by line feeds")
    layers: list[str]
    shared: list[TensorRow] = Field(description="name, shape and role of tensors that all precisions share")
    profiles: dict[str, list[TensorRow]] = Field(description="the others, by precision")


class ClassAccuracyView(BaseModel):
    """The accuracy on one class."""

    name: str
    pictures: int
    right: int
    taken_for: str = Field(description="the class that it is most often mistaken for; empty if none")
    confused: int = Field(description="how often that mistake occurs")


class EvaluationView(BaseModel):
    """A version's accuracy on the devices' pictures, each tested with a classifier that had not seen it.

    `right` of `pictures` are the devices' raw counts. `accuracy` and `range` are those of its `accuracy_record`.
    """

    version: int
    devices: int = Field(description="number of devices that evaluated it")
    pictures: int
    right: int
    classes: list[ClassAccuracyView] = Field(description="the worst first")
    wanted: str = Field(description="the class that most needs more pictures; empty if none")
    summary: str = Field(description="the accuracy as text")
    confusions: str = Field(description="the most common mistakes as text; empty if none")
    applies_to: str = Field(default="", description="such as `on other days`; empty if that is not known yet")
    accuracy: float | None = Field(default=None, description="on test pictures, or whole days or objects")
    range: tuple[float, float] | None = Field(default=None, description="holds that accuracy nine times out of ten")
    new_site: float | None = Field(default=None, description="estimated for a device that the fleet does not know")
    advice: str = Field(default="", description="which pictures it takes to know the accuracy; empty if none")


class ModelView(BaseModel):
    """A version of the global model."""

    version: int
    digest: str
    made_at: float
    rung: str = Field(default="", description="the lower rung that it belongs to; empty for the job's main model")
    coverage: dict[str, int] = Field(default={}, description="the pictures behind the linear classifier, by class")
    missing: dict[str, int] = Field(default={}, description="learned pictures that it lacks, by the absent device")
    trained_in: list[int] = Field(default=[], description="the rounds that fine-tuned a pretrained network")
    exports: list[ExportView]
    evaluation: EvaluationView | None = Field(default=None, description="null if no device evaluated it")
    accuracy_record: ModelAccuracy | None = Field(
        default=None, description="null if not measured, or trained from scratch"
    )
    is_withheld: bool = Field(default=False, description="a forgotten device taught it, so you cannot download it")


class UndoAnswer(BaseModel):
    """How a fall in accuracy was undone."""

    restored: int | None = Field(description="the version that is current again; null if no rollback was needed")
    version: int | None = Field(description="its new number")
    quarantined: list[str]


class RestoreAnswer(RoundAnswer):
    """The round that records a rollback."""

    is_solved: bool = Field(default=False, description="only layers are restored; the classifier has today's pictures")
    is_pending: bool = Field(default=False, description="devices get those layers once they have sent sums for them")


class ResetAnswer(BaseModel):
    """The result of a reset."""

    rungs: list[str] = Field(description="those that go back to the pretrained network")


class LearningPoint(BaseModel):
    """An evaluated ONNX file, with the fleet's total traffic and energy up to its version."""

    version: int
    made_at: float
    precision: str
    weight_bits: int
    accuracy: float
    model_bytes: int
    update_bytes: int
    update_fp32_bytes: int
    energy_mj: float


class ClassView(BaseModel):
    """A class of a job."""

    position: int = Field(description="index of its network output")
    name: str
    pictures: int | None = Field(description="number used to fit the linear classifier; null if it is trained")


class DoubtView(BaseModel):
    """A class name on a device that was not added automatically."""

    name: str
    near: str = Field(description="the class with a similar name; empty if there is another reason")
    device: str = Field(description="a device that uses the name")


class ClassesView(BaseModel):
    """The names of a job's classes."""

    names: list[str] = Field(description="in the order of the network's outputs; empty while they are not known")
    confirmed: bool = Field(description="an operator set the names; numeric labels are positions")
    questions: list[str] = Field(description="open questions about the list or a device's class names")
    grows: bool = Field(description="whether new classes are added automatically")
    classes: list[ClassView]
    doubts: list[DoubtView] = Field(description="names that need an operator's decision, if the list grows")


ClassName = Annotated[str, Field(max_length=MAX_CLASS_NAME)]


class ClassesRequest(BaseModel):
    """All class names in the order of the network's outputs, or a decision about one name.

    Decisions apply only to jobs that add classes automatically. `same_as` merges `name` into another class, and
    `new_name` renames it. With `remove`, the fleet no longer learns it. Otherwise `name` becomes a separate class.
    """

    model_config = ConfigDict(
        json_schema_extra={
            "anyOf": [
                {"required": ["names"], "properties": {"names": {"minItems": 2}}},
                {"required": ["name"], "properties": {"name": {"minLength": 1}}},
            ]
        }
    )
    names: list[ClassName] = Field(default=[], max_length=MAX_CLASSES)
    name: ClassName = ""
    same_as: ClassName = ""
    new_name: ClassName = ""
    remove: bool = False

    @model_validator(mode="after")
    def _not_empty(self) -> Self:
        if not self.name and len(self.names) < 2:
            raise ValueError("expected at least two names, or a decision about one")
        return self


def model_views(
    session: JobSession, context: JobContext, window: Window = ALL, *, exported: bool = False
) -> Page[ModelView]:
    """List released versions, newest first. With `exported`, list only those that have ONNX files."""
    conditions: list[ColumnElement[bool]] = [*LISTED] if exported else [Model.released.is_(True)]
    rows = page_of(session, Model, conditions, [Model.version], window, newest_first=True)
    evaluated = evaluation.by_version(session, context)
    return rows.map(lambda row: _model(session, context, row, evaluated.get(row.version)))


def model_view(session: JobSession, context: JobContext, version: int) -> ModelView | None:
    row = session.get(Model, version)
    return _model(session, context, row, evaluation.by_version(session, context).get(version)) if row else None


def evaluation_view(found: Evaluation | None) -> EvaluationView | None:
    if found is None:
        return None
    classes = [view(ClassAccuracyView, each) for each in found.accuracy.classes]
    record = found.record if found.record and found.record.predicts_new_pictures else None
    return view(
        EvaluationView,
        found,
        pictures=found.accuracy.pictures,
        right=found.accuracy.right,
        classes=classes,
        summary=str(found),
        confusions=found.accuracy.confusions,
        applies_to=record.applies_to if record else "",
        accuracy=record and record.value,
        range=record and record.range,
    )


def _model(session: JobSession, context: JobContext, row: Model, evaluated: Evaluation | None) -> ModelView:
    exports = select(Export).where(Export.of_job(session), Export.version == row.version).order_by(Export.precision)
    named = rung_namer_at(session, context.job, row.version)
    files = [view(ExportView, export, name=named(export.precision)) for export in session.scalars(exports)]
    return view(
        ModelView,
        row,
        rung=row.lower_rung,
        is_withheld=forgotten.is_withheld(session, row),
        exports=files if row.held_out or not row.backbone else [],
        evaluation=evaluation_view(evaluated),
        accuracy_record=evaluation.accuracy_of(session, context, row),
    )


def open_incident(context: JobContext) -> Incident:
    """Return the job's open incident; raise CommandRefused if there is none."""
    with context.store.reading() as session:
        incident = accuracy.current_incident(session, context)
    if incident is None:
        raise CommandRefused(Fault.CONFLICT, f"job {context.name} has no fall in accuracy to undo or accept")
    return incident


def undo_fall(context: JobContext, version: int | None, devices: tuple[str, ...]) -> UndoAnswer:
    """Roll back to a version and quarantine devices, provided that this is still what the incident calls for."""
    incident = open_incident(context)
    if not incident.can_undo:
        raise CommandRefused(Fault.CONFLICT, "there is no suspected device and no version to roll back to")
    if (version, devices) != (incident.back_to, incident.suspects):
        raise CommandRefused(Fault.CONFLICT, "the problem has changed in the meantime: check it and try again")
    number = None if version is None else fleet_commands.go_back(context, version)  # first, because it may be rejected
    with context.store.transaction() as session:
        for name in devices:
            reason = f"suspected of lowering the accuracy in round {incident.round}"
            quarantine.shut_out(session, context, session.get_one(Device, name), reason)
    rounds.end_rest(context)
    return UndoAnswer(restored=version, version=number, quarantined=list(devices))


def accept_fall(context: JobContext) -> None:
    """Stop comparing new versions with those from before the drop."""
    incident = open_incident(context)
    if incident.kind is Kind.HARMFUL:
        raise CommandRefused(Fault.CONFLICT, "accuracy did not fall, since the harmful updates were left out")
    with context.store.transaction() as session:
        if incident.kind is Kind.HELD_BACK:
            gate.let_next_pass(session, incident.fall.after.version)
        else:
            ratings.set_baseline(session, incident.fall.after.version)
    rounds.end_rest(context)


def accept_labels(context: JobContext, device: str) -> None:
    """Learn the labels of a device, or of the leaf aggregator of that name, although they conflict with others."""
    with context.store.transaction() as session:
        senders = {objection.sender for objection in label_check.open_objections(session)}
        sender = device if device in senders else label_check.sender_of("", device)
        if sender not in senders:
            raise CommandRefused(Fault.CONFLICT, f"job {context.name} does not object to the labels of {device!r}")
        label_check.accept(session, sender)
    rounds.end_rest(context)


@reading.get("/models", responses=PAGED | MISSING)
def models(api: JobApiDep, pager: PagerDep) -> list[ModelView]:
    """Versions of the model, newest first, in pages."""
    with api.context.store.reading() as session:
        return pager.show(model_views(session, api.context, pager.window))


@reading.get("/models/{version}", responses=MISSING)
def model(api: JobApiDep, version: Number) -> ModelView:
    """One version with its exports."""
    with api.context.store.reading() as session:
        return found(model_view(session, api.context, version), f"model version {version}")


@open_to_all.get(f"{API}/networks/{{digest}}", responses=MISSING)
def network(api: ApiDep, digest: str) -> NetworkTable:
    """Layers and tensors of a job's network, by the digest that offers call `table`."""
    for context in api.fleet.jobs.values():
        if context.job.network.digest.hex() == digest:
            precisions = dict.fromkeys((FP32, *map(precision_of, context.job.precisions)))
            return NetworkTable(**network_table(context.job.network, precisions))
    raise HTTPException(HTTPStatus.NOT_FOUND, f"no job has a network with the digest {digest}")


@writing.post("/models/{version}/restore", responses=MISSING, response_model_exclude_defaults=True)
def restore(api: JobApiDep, version: Number) -> RestoreAnswer:
    """Make an older version of the model the current one; a round that is running is aborted."""
    number = api.job_command(fleet_commands.go_back, version)
    with api.context.store.reading() as session:
        before = session.get(Round, number - 1)
        restored = session.get_one(Model, number)
    aborted = before is not None and before.ending == Ending.ABORTED_FOR_RESTORE
    return RestoreAnswer(
        round=number,
        aborted=number - 1 if aborted else 0,
        is_solved=bool(restored.backbone),
        is_pending=not restored.released,
    )


@writing.post("/models/reset", name="reset_model", responses=MISSING)
def reset(api: JobApiDep) -> ResetAnswer:
    """Return all rungs to the pretrained network. Their fine-tuning cannot be restored afterwards."""
    return ResetAnswer(rungs=api.job_command(fleet_commands.reset_model))


@writing.post("/ladder/{name}/reset", responses=MISSING)
def reset_rung(api: JobApiDep, name: RungName) -> ResetAnswer:
    """Return one rung to the pretrained network, together with the rungs that were made from it."""
    return ResetAnswer(rungs=api.job_command(fleet_commands.reset_model, name))


@writing.post("/accuracy/undo", name="undo_fall", responses=MISSING)
def undo(api: JobApiDep) -> UndoAnswer:
    """Undo a fall in accuracy: roll back to the last good version, and quarantine the suspected devices."""
    with api.context.store.reading() as session:
        incident = accuracy.current_incident(session, api.context)
    plan = (incident.back_to, incident.suspects) if incident else (None, ())  # the command rejects and logs the latter
    return api.job_command(undo_fall, *plan)


@writing.post("/accuracy/accept", name="accept_fall", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def accept(api: JobApiDep) -> None:
    """Accept a fall in accuracy: new versions are no longer compared with those from before it."""
    api.job_command(accept_fall)


@writing.post("/labels/{name}/accept", name="accept_labels", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def _accept_labels(api: JobApiDep, name: str) -> None:
    """Learn the labels of a device or a leaf aggregator that are held back, or end the warning about them."""
    api.job_command(accept_labels, name)
