"""Mounts the web page on the API's application, and keeps open pages up to date.

A browser allows six connections to a host, and proxies buffer or cut long responses. So a page keeps no stream open.
It asks every second, with a note of what it has drawn, and the usual answer is an empty 204.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.parse import quote
from zlib import crc32

from fastapi import FastAPI, Request, Response
from fastapi.responses import RedirectResponse
from fastapi.staticfiles import StaticFiles
from starlette.routing import request_response
from starlette.types import Scope

from bitfleet.aggregator.api import problems
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.queries.page import fleet_revision
from bitfleet.aggregator.api.routes.leaves import METHODS
from bitfleet.aggregator.dashboard import (
    administration,
    device_actions,
    devices,
    energy,
    job_actions,
    member_actions,
    models,
    overview,
    pin_actions,
    rounds,
)
from bitfleet.aggregator.dashboard.dialogs import Dialogs, dialog_routes
from bitfleet.aggregator.dashboard.proxies import RejectOtherSites, UnderPath
from bitfleet.aggregator.dashboard.rendering import FRESH_FOR_S, Cache, Variables, Visit
from bitfleet.aggregator.dashboard.sessions import Sessions, sign_in_routes
from bitfleet.aggregator.errors import CommandRefused, Fault, storage_failure
from bitfleet.aggregator.roles import Role
from bitfleet.aggregator.storage.store import JobSession

log = logging.getLogger("bitfleet.aggregator")


@dataclass(frozen=True, slots=True)
class Page:
    """One page. It is in the navigation unless its path has a parameter.

    Attributes:
        read: returns the variables of the template. It raises CommandRefused if the URL names something unknown.
        calm_s: how long a drawing stays although the fleet changes.
    """

    path: str
    title: str
    template: str
    read: Callable[[Visit, JobSession], Variables]
    calm_s: float = 0.0


PAGES: Final = (
    Page("/", "Overview", "overview.html", overview.read_overview),
    Page("/devices", "Devices", "devices.html", devices.read_devices),
    Page("/devices/{name}", "Device", "device.html", devices.read_device),
    Page("/rounds", "Rounds", "rounds.html", rounds.read_rounds),
    Page("/rounds/{number}", "Round", "round.html", rounds.read_round),
    Page("/models", "Models", "models.html", models.read_models),
    Page("/energy", "Energy", "energy.html", energy.read_energy, calm_s=60.0),
    Page("/agents", "Agents", "agents.html", administration.read_agents),
    Page("/users", "Users", "users.html", administration.read_users),
    Page("/log", "Log", "log.html", administration.read_log),
)
ACTIONS: Final = (*device_actions.ACTIONS, *job_actions.ACTIONS, *pin_actions.ACTIONS, *member_actions.ACTIONS)
_NAVIGATION: Final = {page.path: page.title for page in PAGES if "{" not in page.path}
_FAILED: Final = "failed"
_RETRY_S: Final = 5.0
"""How long a page shows an error before it tries again. Each failure is logged."""


def install(app: FastAPI, api: ApiContext) -> None:
    """Serve the page alongside the API."""
    sessions = Sessions(api)
    app.state.browser_user = sessions.actor
    app.state.page_cache = Cache()
    app.include_router(sign_in_routes(sessions))
    app.include_router(dialog_routes(Dialogs(ACTIONS)))
    for page in PAGES:
        app.add_route(page.path, partial(_serve_page, page), include_in_schema=False)
    app.add_api_route("/api/{rest:path}", _no_such_route, include_in_schema=False, methods=list(METHODS))
    app.mount("/static", _StaticFiles(directory=Path(__file__).parent / "static", follow_symlink=True))
    app.router.default = request_response(_no_such_page)
    app.add_middleware(RejectOtherSites)
    app.add_middleware(UnderPath)


class _StaticFiles(StaticFiles):
    """Lets browsers check their copies, so that an upgrade takes effect."""

    async def get_response(self, path: str, scope: Scope) -> Response:
        response = await super().get_response(path, scope)
        response.headers["Cache-Control"] = "no-cache"
        return response


def _no_such_route(rest: str) -> Response:
    return problems.problem(HTTPStatus.NOT_FOUND, f"/api/{rest} is not known; /openapi.json lists all routes")


def _read_nothing(visit: Visit, _: JobSession) -> Variables:
    raise CommandRefused(Fault.NOT_FOUND, f"There is no page {visit.path}.")


def _no_such_page(request: Request) -> Response:
    if request.method == "GET" and Visit.of(request).actor.may(Role.VIEWER):
        return _serve_page(Page("", "Unknown page", "", _read_nothing), request)
    return problems.problem(HTTPStatus.NOT_FOUND, "this path is not known")


def _serve_page(page: Page, request: Request) -> Response:
    visit = Visit.of(request)
    if not visit.actor.may(Role.VIEWER):
        address = f"{visit.path}?{request.url.query}".removesuffix("?")
        return RedirectResponse(f"/login?next={quote(address)}")
    frame = {
        "title": " ".join([page.title, *request.path_params.values()]) if page.path else page.title,
        "navigation": _NAVIGATION,
        "section": "/" + page.path.split("/")[1] if page.path else "",
        "drawn": f"{_FAILED} {visit.now}",
    }
    try:
        visit.require_job()
        with visit.api.context.store.reading() as session:
            view = crc32(f"{request.url.query} {visit.actor.role}".encode())
            revision = f"{view}/{fleet_revision(session, visit.api.feed)}"
            if _is_current(visit, page, revision):
                return Response(status_code=HTTPStatus.NO_CONTENT)
            variables = page.read(visit, session)
        return visit.render(page.template, {**frame, "drawn": f"{revision} {visit.now}", **variables})
    except CommandRefused as refusal:
        return _show_error(visit, frame, HTTPStatus.NOT_FOUND, str(refusal))
    except Exception as error:  # noqa: BLE001 (the page shows it, and tries again)
        log.error("the page %s cannot be shown: %r", visit.path, error)  # noqa: TRY400
        unknown = f"The aggregator could not show this page ({type(error).__name__}). See its log."
        return _show_error(visit, frame, HTTPStatus.SERVICE_UNAVAILABLE, storage_failure(error) or unknown)


def _is_current(visit: Visit, page: Page, revision: str) -> bool:
    """Whether the browser polls, and its drawing can stay."""
    drawn_revision, _, drawn_at = visit.request.headers.get("drawn", "").partition(" ")
    try:
        age_s = visit.now - float(drawn_at)
    except ValueError:
        return False
    if drawn_revision == _FAILED:
        return 0 <= age_s < _RETRY_S
    if drawn_revision.partition("/")[0] != revision.partition("/")[0]:
        return False  # it was drawn for another filter or role
    return 0 <= age_s < max(page.calm_s, FRESH_FOR_S if drawn_revision == revision else 0.0)


def _show_error(visit: Visit, frame: Variables, status: HTTPStatus, text: str) -> Response:
    """An open page draws only successful responses, since any other may be the error page of a proxy."""
    variables = {**frame, "is_missing": status is HTTPStatus.NOT_FOUND, "text": text}
    return visit.render("error.html", variables, HTTPStatus.OK if "hx-request" in visit.request.headers else status)
