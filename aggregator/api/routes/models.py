"""The routes for models: their versions, the ladder, classes, restoring and exports."""

from http import HTTPStatus
from typing import Annotated

from fastapi import APIRouter, Depends, HTTPException, Query, Response
from fastapi.responses import PlainTextResponse

from bitfleet.aggregator.api.auth import ApiDep, JobApiDep, signed_in
from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.control.fleet_commands import accept_fall, accept_labels, undo_fall
from bitfleet.aggregator.api.problems import documented
from bitfleet.aggregator.api.queries.export import ExportPlan, export_plan, rung_file
from bitfleet.aggregator.api.queries.ladder import ladder_view
from bitfleet.aggregator.api.queries.models import classes_view, model_view, model_views, restore_answer
from bitfleet.aggregator.api.queries.rounds import learning_points
from bitfleet.aggregator.api.routes import (
    MISSING,
    PAGED,
    REFUSED,
    ROUND_LIMIT,
    Number,
    PagerDep,
    RungName,
    found,
    open_to_all,
    reading_router,
    writing_router,
)
from bitfleet.aggregator.api.routes.files import BINARY
from bitfleet.aggregator.api.views.changes import ResetAnswer, RestoreAnswer, UndoAnswer
from bitfleet.aggregator.api.views.models import (
    ClassesRequest,
    ClassesView,
    LadderView,
    LearningPoint,
    ModelView,
    NetworkTable,
    RungRequest,
)
from bitfleet.aggregator.health import accuracy
from bitfleet.aggregator.model_states import RungActivity
from bitfleet.aggregator.models import classes as fleet_classes
from bitfleet.aggregator.models.export_order import Order
from bitfleet.aggregator.roles import ANONYMOUS
from bitfleet.aggregator.scheduler.ladder import activity, requests
from bitfleet.export.card import card
from bitfleet.protocol.model.architecture import network_table
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.model.rungs import precision_of

reading = reading_router()
writing = writing_router()

downloads = APIRouter(
    prefix=API,
    dependencies=[Depends(signed_in)],
    responses=documented(*REFUSED, HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY),
)
_After = Annotated[int | None, Query(description="a round: a later version is ready even if labels keep arriving")]
_Version = Annotated[int | None, Query(ge=0, le=ROUND_LIMIT, description="exactly this one; by default, the newest")]


# --- versions ---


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


@reading.get("/learning", responses=MISSING)
def learning(api: JobApiDep) -> list[LearningPoint]:
    """Accuracy of every evaluated model, against bits, bytes and joules."""
    with api.context.store.reading() as session:
        return learning_points(session)


@writing.post("/models/{version}/restore", responses=MISSING, response_model_exclude_defaults=True)
def restore(api: JobApiDep, version: Number) -> RestoreAnswer:
    """Make an older version of the model the current one; a round that is running is aborted."""
    number = api.job_command(fleet_commands.go_back, version)
    with api.context.store.reading() as session:
        return restore_answer(session, api.context, number)


@writing.post("/models/reset", name="reset_model", responses=MISSING)
def reset(api: JobApiDep) -> ResetAnswer:
    """Return all rungs to the pretrained network. Their fine-tuning cannot be restored afterwards."""
    return ResetAnswer(rungs=api.job_command(fleet_commands.reset_model))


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


# --- the ladder ---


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


@writing.post("/ladder/{name}/reset", responses=MISSING)
def reset_rung(api: JobApiDep, name: RungName) -> ResetAnswer:
    """Return one rung to the pretrained network, together with the rungs that were made from it."""
    return ResetAnswer(rungs=api.job_command(fleet_commands.reset_model, name))


# --- classes ---


@reading.get("/classes", responses=MISSING)
def classes(api: JobApiDep) -> ClassesView:
    """Get a job's class names and any open questions about them."""
    with api.context.store.reading() as session:
        return classes_view(session, api.context)


@writing.put("/classes", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def name_classes(api: JobApiDep, body: ClassesRequest) -> None:
    """Name the classes of a job, or decide about one. Once training has begun, a class can be renamed, not moved."""
    if body.name:
        api.job_command(fleet_classes.change_class, body.name, body.same_as, body.new_name, body.remove)
    else:
        api.job_command(fleet_classes.name_classes, body.names)


# --- exports ---


@downloads.get("/export")
def plan_export(
    api: JobApiDep, order: Annotated[Order, Depends()], after: _After = None, version: _Version = None
) -> ExportPlan:
    """The most accurate rung of a precision or within a board's limits, and what it needs before it can be exported."""
    with api.context.store.reading() as session:
        return export_plan(session, api.context.job, order, api.context, after, version)


@downloads.get("/export/{name}/model", response_class=Response, responses={200: {"content": {BINARY: {}}}})
def export_model(api: JobApiDep, name: RungName, version: _Version = None) -> Response:
    """Download a rung's ONNX file, with its accuracy in the metadata."""
    rung, number, model = rung_file(api.context, name, version)
    if api.actor is not ANONYMOUS:
        api.record("download", job=api.context.name, version=number, precision=rung)
    return Response(model, media_type=BINARY)


@downloads.get("/export/{name}/card", response_class=PlainTextResponse)
def export_card(api: JobApiDep, name: RungName, version: _Version = None) -> str:
    """The model card of that file, in Markdown."""
    *_, model = rung_file(api.context, name, version)
    return card(model)
