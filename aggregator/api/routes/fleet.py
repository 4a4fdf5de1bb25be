"""The routes for the fleet as a whole: its health and state, its jobs and rounds, and its energy."""

from collections.abc import AsyncIterator, Callable
from http import HTTPStatus
from typing import Annotated, Final

from fastapi import APIRouter, Depends, Header, HTTPException, Query, Request, Response
from fastapi.responses import PlainTextResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from prometheus_client.exposition import choose_encoder

from bitfleet.aggregator import rounds as rounds_of_jobs
from bitfleet.aggregator.api.auth import ApiDep, JobApiDep, authorized, still_authorized, watching
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.control import added_jobs, fleet_commands
from bitfleet.aggregator.api.problems import documented
from bitfleet.aggregator.api.queries import page_of, require_device, view
from bitfleet.aggregator.api.queries.energy import account_views, energy_view, history_view
from bitfleet.aggregator.api.queries.fleet import (
    job_view,
    privacy_view,
    problems_view,
    status_view,
    storage_view,
    summary_view,
    with_leaves,
)
from bitfleet.aggregator.api.queries.rounds import result_of, round_detail, round_views, update_views
from bitfleet.aggregator.api.routes import (
    LATEST,
    MISSING,
    PAGED,
    REFUSED,
    DeviceName,
    NewestFirst,
    Number,
    OfDevice,
    OfRound,
    PagerDep,
    found,
    open_to_all,
    reading_router,
    writing_router,
)
from bitfleet.aggregator.api.time_zones import zone_of
from bitfleet.aggregator.api.views.changes import RoundAnswer
from bitfleet.aggregator.api.views.energy import AccountView, EnergyView, HistoryView, Step
from bitfleet.aggregator.api.views.fleet import (
    FilesView,
    Health,
    JobRequest,
    JobView,
    PrivacyView,
    ProblemsView,
    Ready,
    StatusView,
    StorageView,
    SummaryView,
)
from bitfleet.aggregator.api.views.rounds import RoundDetail, RoundView, UpdateView
from bitfleet.aggregator.devices import PORTION
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.model_states import TrainingView
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.scheduler.tasks import newest_round, terms_of
from bitfleet.aggregator.storage import columns, entries
from bitfleet.aggregator.storage.audit import AuditedCommand
from bitfleet.aggregator.storage.tables import Device, Round, Update

figures = APIRouter(dependencies=[Depends(authorized)], responses=documented(*REFUSED))
reading = reading_router()
writing = writing_router()
READY_WITHIN_S = 5.0
_BRIEF = f"with over {PORTION} devices, list only a few notable ones, and the problems of the last half-minute's check"

WEEK_S: Final = 7 * 86400.0


# --- health ---


@open_to_all.get("/healthz")
def healthz() -> Health:
    """Whether the process answers."""
    return Health(status="ok")


@open_to_all.get("/readyz", responses={503: {"model": Ready}})
def readyz(api: ApiDep, response: Response) -> Ready:
    """Whether the broker is connected, the database accepts writes, and each job's state can be read."""
    broker = api.connected()
    database = _writable(api) and _can_read_jobs(api)
    if not (broker and database):
        response.status_code = HTTPStatus.SERVICE_UNAVAILABLE
    return Ready(ready=broker and database, broker=broker, database=database)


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
                status_view(session, context, "", is_brief=True)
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


# --- state ---


@reading.get("/status", responses=MISSING)
def status(api: JobApiDep, request: Request, brief: Annotated[bool, Query(description=_BRIEF)] = False) -> StatusView:
    """The state of the fleet. To read that of a large fleet every second, ask for it to be `brief`."""
    broker = api.broker_for(request.url.hostname or "")
    with api.context.store.reading() as session:
        return status_view(session, api.context, broker, is_brief=brief)


@reading.get("/summary", responses=MISSING)
def summary(api: JobApiDep) -> SummaryView:
    """Devices by state and precision, bytes against 32-bit floats, and joules."""
    with api.context.store.reading() as session:
        return with_leaves(summary_view(session), api.fleet, api.context.name)


@reading.get("/problems")
def problems(api: ApiDep) -> ProblemsView:
    """List the fleet's problems with their start times and remedies, the most urgent first."""
    with api.context.store.reading() as session:
        return problems_view(session, api.fleet)


@reading.get("/privacy", responses=MISSING)
def privacy(api: JobApiDep) -> PrivacyView:
    """Get a job's spent and remaining privacy budget, and the assumptions behind it."""
    with api.context.store.reading() as session:
        return privacy_view(session, api.context.job)


@reading.get("/storage")
def storage(api: ApiDep) -> StorageView:
    """Disk space of models, updates and the database, and how much of it is no longer needed."""
    return storage_view(api.fleet)


@writing.post("/storage/prune")
def prune(api: ApiDep) -> FilesView:
    """Remove old files now instead of after the round."""
    files, size_bytes = api.command(fleet_commands.prune)
    return FilesView(files=files, bytes=size_bytes)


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


# --- jobs ---


@reading.get("/jobs")
def jobs(api: ApiDep) -> list[JobView]:
    """The jobs of the fleet, the main one first."""
    return [job_view(context) for context in api.fleet.jobs.values()]


@writing.post("/jobs", status_code=HTTPStatus.CREATED)
def add_job(api: ApiDep, body: JobRequest) -> JobView:
    """Add a job that starts from a pretrained network, for the devices of some groups. It survives restarts."""
    chosen = {"network": body.network} if body.network else {}
    command = AuditedCommand(api.actor, "add_job", body.name, {"groups": body.groups or [body.name], **chosen})
    try:
        new = added_jobs.prepare(api.fleet, body.name, body.groups, body.network)  # too slow for the coordinator
    except CommandRefused as error:
        api.record_outcome(command, str(error))
        raise
    api.audited(command, lambda: added_jobs.add_job(api.fleet, body.name, new))
    return job_view(api.fleet.jobs[body.name])


@writing.delete("/jobs/{name}", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def remove_job(api: ApiDep, name: DeviceName) -> None:
    """Stop a job that was added, and move its devices to the main job. Its models are kept."""
    api.command(added_jobs.remove_job, name)


# --- rounds ---


@reading.get("/rounds", responses=PAGED | MISSING)
def rounds(
    api: JobApiDep,
    pager: PagerDep,
    *,
    newest_first: NewestFirst = False,
    results: Annotated[bool, Query(description="whether to add each round's result, which takes longer")] = False,
) -> list[RoundView]:
    """Rounds, in pages."""
    with api.context.store.reading() as session:
        page = round_views(session, pager.window, newest_first=newest_first, job=api.context.job)
        if results:
            for each in page.rows:
                each.result = result_of(session, api.context, session.get_one(Round, each.number))
        return pager.show(page)


@reading.get("/rounds/{number}", responses=MISSING)
def one_round(api: JobApiDep, number: Number) -> RoundDetail:
    """One round with its offers."""
    with api.context.store.reading() as session:
        return found(round_detail(session, number, api.context.job), f"round {number}")


@reading.get("/trainings", name="trainings", responses=MISSING)
def recent_trainings(api: JobApiDep) -> list[TrainingView]:
    """The last ten fine-tuning runs, newest first: loss by round, accuracy before and after, time, energy and bytes."""
    with api.context.store.reading() as session:
        return recent(session, api.context)


@reading.get("/updates", responses=PAGED | MISSING)
def updates(
    api: JobApiDep,
    pager: PagerDep,
    number: OfRound = None,
    device: OfDevice = None,
    *,
    newest_first: NewestFirst = False,
) -> list[UpdateView]:
    """List accepted and rejected updates in pages, optionally for one round or device."""
    with api.context.store.reading() as session:
        return pager.show(update_views(session, number, device, pager.window, newest_first=newest_first))


@reading.get("/updates/{task}", responses=MISSING)
def update(api: ApiDep, task: str) -> UpdateView:
    """Get an update by its task id."""
    with api.fleet.store.reading() as session:
        return view(UpdateView, found(session.get(Update, task), f"update {task!r}"))


@writing.post("/rounds/abort", responses=MISSING, response_model_exclude_defaults=True)
def abort(api: JobApiDep) -> RoundAnswer:
    """Abort the current round. The next one begins after a pause, or when rounds are resumed."""
    number = api.job_command(fleet_commands.abort_round)
    with api.context.store.reading() as session:
        next_round_at = rounds_of_jobs.resting_until(api.context, session.get(Round, number))
    return RoundAnswer(round=number, next_round_at=next_round_at)


@writing.post("/rounds/pause", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def pause(api: JobApiDep) -> None:
    """Pause rounds after the current one."""
    api.job_command(fleet_commands.pause)


@writing.post("/rounds/resume", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def resume(api: JobApiDep) -> None:
    """Resume rounds, skipping any wait after a failed or aborted round."""
    api.job_command(fleet_commands.resume)


# --- energy ---


@reading.get("/energy", responses=PAGED | MISSING)
def energy(
    api: JobApiDep,
    pager: PagerDep,
    number: OfRound = None,
    device: OfDevice = None,
    *,
    sums: Annotated[bool, Query(description="whether to add up all pages, which reads every entry")] = True,
) -> EnergyView:
    """List energy entries in pages, optionally for one round or device, with totals over all pages."""
    with api.context.store.reading() as session:
        require_device(session, device)
        view, page = energy_view(session, number, device, pager.window, sums=sums)
    pager.show(page)
    return view


@reading.get("/accounts", responses=PAGED | MISSING)
def accounts(
    api: ApiDep,
    pager: PagerDep,
    device: OfDevice = None,
    *,
    limited: Annotated[bool, Query(description="only devices with a budget or a battery")] = False,
) -> list[AccountView]:
    """List what devices have spent in the last 24 hours, with their budgets and batteries."""
    conditions = [~Device.revoked if device is None else Device.id == device]
    if limited:
        conditions.append(columns.HAS_BUDGET | columns.HAS_BATTERY)
    with api.fleet.store.reading() as session:
        require_device(session, device)
        devices = pager.show(page_of(session, Device, conditions, [Device.id], pager.window))
        return account_views(session, devices, api.fleet.clock())


@reading.get("/history", responses=MISSING)
def history(
    api: ApiDep,
    last_s: Annotated[float, Query(ge=0, le=LATEST, description="how long before `until`")] = WEEK_S,
    since: Annotated[float | None, Query(ge=0, le=LATEST, description="instead of `last_s`")] = None,
    until: Annotated[float | None, Query(ge=0, le=LATEST, description="now by default")] = None,
    step: Step = Step.DAY,
    device: OfDevice = None,
    job: Annotated[str, Query(max_length=64, description="empty for all")] = "",
    zone: Annotated[
        str, Query(max_length=64, description="time zone of days and weeks", examples=["Europe/Berlin"])
    ] = "UTC",
    *,
    each: Annotated[bool, Query(description="include totals per device")] = False,
) -> HistoryView:
    """Energy, bytes, accuracy and participation by hour, day or week, of the fleet or of one device.

    Hours are kept for four weeks, days for five years.
    """
    known_zone = zone_of(zone)
    if known_zone is None:
        raise HTTPException(HTTPStatus.NOT_FOUND, f"time zone {zone!r} is not known: expected one like Europe/Berlin")
    now = api.fleet.clock()
    end = now if until is None else until
    begin = max(0.0, end - last_s) if since is None else since
    with api.fleet.store.reading() as session:
        require_device(session, device)
        return history_view(
            session, now, since=begin, until=end, step=step, device=device or "", job=job, each=each, zone=known_zone
        )
