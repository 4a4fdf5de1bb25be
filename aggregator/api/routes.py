"""Routes of the HTTP API for the fleet as a whole: its state, its problems, its classes, metrics and events."""

from collections.abc import AsyncIterator, Callable
from http import HTTPStatus
from typing import Annotated

from fastapi import APIRouter, Depends, Header, Query, Request, Response
from fastapi.responses import PlainTextResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from prometheus_client.exposition import choose_encoder

from bitfleet.aggregator.api import added_jobs, fleet_commands, fleet_schemas, queries, summaries
from bitfleet.aggregator.api.auth import ApiDep, JobApiDep, authorized, still_authorized, watching
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.models import ClassesRequest, ClassesView, LearningPoint
from bitfleet.aggregator.api.problems import documented
from bitfleet.aggregator.api.routing import MISSING, REFUSED, DeviceName, open_to_all, reading_router, writing_router
from bitfleet.aggregator.devices import PORTION
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.models import classes as fleet_classes
from bitfleet.aggregator.scheduler.tasks import newest_round, terms_of
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.audit import AuditedCommand

figures = APIRouter(dependencies=[Depends(authorized)], responses=documented(*REFUSED))
reading = reading_router()
writing = writing_router()
READY_WITHIN_S = 5.0
_BRIEF = f"with over {PORTION} devices, list only a few notable ones, and the problems of the last half-minute's check"


@open_to_all.get("/healthz")
def healthz() -> fleet_schemas.Health:
    """Whether the process answers."""
    return fleet_schemas.Health(status="ok")


@open_to_all.get("/readyz", responses={503: {"model": fleet_schemas.Ready}})
def readyz(api: ApiDep, response: Response) -> fleet_schemas.Ready:
    """Whether the broker is connected, the database accepts writes, and each job's state can be read."""
    broker = api.connected()
    database = _writable(api) and _can_read_jobs(api)
    if not (broker and database):
        response.status_code = HTTPStatus.SERVICE_UNAVAILABLE
    return fleet_schemas.Ready(ready=broker and database, broker=broker, database=database)


def _writable(api: ApiContext) -> bool:
    def write() -> None:
        with api.fleet.store.transaction() as session:
            entries.WRITE_CHECKED_AT.put(session, api.fleet.clock(), entries.FLEET)

    try:
        api.submit(write, READY_WITHIN_S)
    except Exception:  # noqa: BLE001 (any failure means not ready)
        return False
    return True


def _can_read_jobs(api: ApiContext) -> bool:
    try:
        for context in list(api.fleet.jobs.values()):
            with context.store.reading() as session:
                summaries.status(session, context, "", is_brief=True)
                if current := newest_round(session):
                    terms_of(current)
    except Exception:  # noqa: BLE001 (any failure means not ready)
        return False
    return True


@figures.get(
    "/metrics",
    response_class=PlainTextResponse,
    responses={200: {"content": {"text/plain": {"schema": {"type": "string"}}}}},
)
def metrics(api: ApiDep, accept: Annotated[str, Header()] = "") -> Response:
    """Metrics for Prometheus, in its text format or as OpenMetrics."""
    encode, content_type = choose_encoder(accept)
    return Response(encode(api.registry), headers={"Content-Type": content_type})


@reading.get("/jobs")
def jobs(api: ApiDep) -> list[fleet_schemas.JobView]:
    """The jobs of the fleet, the main one first."""
    return [queries.job_view(context) for context in api.fleet.jobs.values()]


@reading.get("/status", responses=MISSING)
def status(
    api: JobApiDep, request: Request, brief: Annotated[bool, Query(description=_BRIEF)] = False
) -> fleet_schemas.StatusView:
    """The state of the fleet. To read that of a large fleet every second, ask for it to be `brief`."""
    broker = api.broker_for(request.url.hostname or "")
    with api.context.store.reading() as session:
        return summaries.status(session, api.context, broker, is_brief=brief)


@reading.get("/summary", responses=MISSING)
def summary(api: JobApiDep) -> fleet_schemas.SummaryView:
    """Devices by state and precision, bytes against 32-bit floats, and joules."""
    with api.context.store.reading() as session:
        return summaries.with_leaves(summaries.summary(session), api.fleet, api.context.name)


@reading.get("/learning", responses=MISSING)
def learning(api: JobApiDep) -> list[LearningPoint]:
    """Accuracy of every evaluated model, against bits, bytes and joules."""
    with api.context.store.reading() as session:
        return summaries.learning(session)


@reading.get("/problems")
def problems(api: ApiDep) -> fleet_schemas.ProblemsView:
    """List the fleet's problems with their start times and remedies, the most urgent first."""
    with api.context.store.reading() as session:
        return queries.problems_view(session, api.fleet)


@reading.get("/storage")
def storage(api: ApiDep) -> fleet_schemas.StorageView:
    """Disk space of models, updates and the database, and how much of it is no longer needed."""
    return summaries.storage(api.fleet)


@reading.get("/classes", responses=MISSING)
def classes(api: JobApiDep) -> ClassesView:
    """Get a job's class names and any open questions about them."""
    with api.context.store.reading() as session:
        return queries.classes_view(session, api.context)


@reading.get("/privacy", responses=MISSING)
def privacy(api: JobApiDep) -> fleet_schemas.PrivacyView:
    """Get a job's spent and remaining privacy budget, and the assumptions behind it."""
    with api.context.store.reading() as session:
        return summaries.privacy(session, api.context.job)


@reading.get("/events", response_class=EventSourceResponse)
async def events(
    api: ApiDep,
    allowed: Annotated[Callable[[], bool], Depends(still_authorized)],
    last_event_id: Annotated[str, Header(max_length=64)] = "",
) -> AsyncIterator[ServerSentEvent]:
    """Server-sent events for every change: round, task, device, update, model, export and fleet, with the new state.

    A client that reconnects with Last-Event-ID continues from there. `reset` means that it missed changes and should
    reload everything. Clients are disconnected if they fall far behind or lose permission to read.
    """
    with api.feed.listening(last_event_id) as listener, watching(allowed, listener.end):
        async for item in listener:
            yield ServerSentEvent(data=item.change.facts, event=item.change.kind, id=item.id)


@writing.post("/jobs", status_code=HTTPStatus.CREATED)
def add_job(api: ApiDep, body: fleet_schemas.JobRequest) -> fleet_schemas.JobView:
    """Add a job that starts from a pretrained network, for the devices of some groups. It survives restarts."""
    chosen = {"network": body.network} if body.network else {}
    command = AuditedCommand(api.actor, "add_job", body.name, {"groups": body.groups or [body.name], **chosen})
    try:
        new = added_jobs.prepare(api.fleet, body.name, body.groups, body.network)  # too slow for the coordinator
    except CommandRefused as error:
        api.record_outcome(command, str(error))
        raise
    api.audited(command, lambda: added_jobs.add_job(api.fleet, body.name, new))
    return queries.job_view(api.fleet.jobs[body.name])


@writing.delete("/jobs/{name}", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def remove_job(api: ApiDep, name: DeviceName) -> None:
    """Stop a job that was added, and move its devices to the main job. Its models are kept."""
    api.command(added_jobs.remove_job, name)


@writing.put("/classes", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def name_classes(api: JobApiDep, body: ClassesRequest) -> None:
    """Name the classes of a job, or decide about one. Once training has begun, a class can be renamed, not moved."""
    if body.name:
        api.job_command(fleet_classes.change_class, body.name, body.same_as, body.new_name, body.remove)
    else:
        api.job_command(fleet_classes.name_classes, body.names)


@writing.post("/storage/prune")
def prune(api: ApiDep) -> fleet_schemas.FilesView:
    """Remove old files now instead of after the round."""
    files, size_bytes = api.command(fleet_commands.prune)
    return fleet_schemas.FilesView(files=files, bytes=size_bytes)
