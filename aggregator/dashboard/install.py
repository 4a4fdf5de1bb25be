"""Mounts the web page on the API's application: NiceGUI, static files, and signing in and out."""

from html import escape
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, Final
from urllib.parse import urlsplit

import nicegui
from fastapi import APIRouter, FastAPI, Form, Request, Response
from fastapi.responses import FileResponse, HTMLResponse, JSONResponse, RedirectResponse
from nicegui import ui
from starlette.datastructures import URL, Headers, MutableHeaders
from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from bitfleet.aggregator.api import problems
from bitfleet.aggregator.api.auth import Bearer
from bitfleet.aggregator.api.client import API, SIGN_IN_CODES
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.routes.leaves import METHODS
from bitfleet.aggregator.api.users import TooManyWrongTokens
from bitfleet.aggregator.dashboard import (
    agents,
    card_dialog,
    device,
    devices,
    energy,
    forms,
    frame,
    log,
    models,
    overview,
    round_,
    rounds,
    users,
)
from bitfleet.aggregator.dashboard.ingress import visit_of
from bitfleet.aggregator.dashboard.reverse_proxy import UnderPath, inside
from bitfleet.aggregator.dashboard.sessions import LIVES_S, Sessions
from bitfleet.aggregator.roles import ANONYMOUS, Role
from bitfleet.aggregator.storage.state_dir import ADMIN_TOKEN
from bitfleet.common.spelling import spell

FOLDER: Final = Path(__file__).parent
ICON: Final = (
    '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16"><g fill="#0a6e6e">'
    '<rect x="1" y="1" width="6" height="6" rx="1.5"/><rect x="9" y="1" width="6" height="6" rx="1.5" opacity=".4"/>'
    '<rect x="1" y="9" width="6" height="6" rx="1.5" opacity=".65"/><rect x="9" y="9" width="6" height="6" rx="1.5"/>'
    "</g></svg>"
)
UNFRAMED: Final = {"Content-Security-Policy": "frame-ancestors 'none'", "X-Frame-Options": "DENY"}
"""Prevents clickjacking: another site could hide this page in a frame and trick users into pressing its buttons."""
FRAMED_BY_SELF: Final = {"Content-Security-Policy": "frame-ancestors 'self'", "X-Frame-Options": "SAMEORIGIN"}
"""Home Assistant shows the page in a frame, under its own address."""
PAGES: Final = tuple(
    each.PAGE for each in (overview, devices, device, rounds, round_, models, energy, agents, users, log)
)
RECONNECTS_WITHIN_S: Final = 20.0
"""A browser that is disconnected for longer reloads the page. NiceGUI's default of 3 s is too short under load."""
MOVED: Final = {"/learning": "/models", "/actions": "/"}
"""Redirects for the URLs of earlier versions."""
_LOGIN_PAGE = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Sign in</title>
<link rel="stylesheet" href="_nicegui/{nicegui}/static/fonts.css">
<link rel="stylesheet" href="style.css">
</head>
<body style="margin: 0">
<main class="login card">
<h1>Sign in</h1>
<p class="soft">Run <code>{command}</code> on the aggregator's machine. Or enter your user token, or the one in
the file <code>{file}</code> of the state folder.</p>
{trouble}
<form method="post" action="login">
<input type="hidden" name="next" value="{target}">
<label class="field">Token
<input name="token" type="password" autocomplete="current-password" required autofocus></label>
<button class="button main-one" type="submit">Sign in</button>
</form>
</main>
</body>
</html>
"""


def install(app: FastAPI, api: ApiContext) -> None:
    """Serve the page alongside the API. NiceGUI supports only one service at a time in a process."""
    sessions = Sessions(api)
    app.state.browser_user = sessions.actor
    app.include_router(_page_routes(api, sessions))
    app.include_router(_sign_in_routes(api, sessions))
    app.include_router(forms.upload_routes(api, sessions))
    if api.cards:
        app.include_router(card_dialog.routes(api, sessions, api.cards))
    app.add_api_route("/api/{rest:path}", _no_such_path, include_in_schema=False, methods=list(METHODS))
    for page in PAGES:
        frame.install(page, api, sessions)
    app.add_middleware(DenyFraming)
    app.add_middleware(RequireSameOrigin)
    app.add_middleware(UnderPath)
    # The loading bar has no label for screen readers.
    nicegui.app.config.quasar_config["loadingBar"]["skipHijack"] = True
    nicegui.app.middleware_stack = None  # an earlier service of this process has built it, and run_with adds to it
    nicegui.app.user_middleware.clear()
    ui.run_with(
        app,
        title=api.fleet.topics.fleet,
        favicon=ICON,
        dark=None,
        tailwind=False,
        show_welcome_message=False,
        reconnect_timeout=RECONNECTS_WITHIN_S,
    )


def _no_such_path(rest: str) -> Response:
    return problems.problem(HTTPStatus.NOT_FOUND, f"/api/{rest} is not known; /openapi.json lists all routes")


def _page_routes(api: ApiContext, sessions: Sessions) -> APIRouter:
    """Create the routes for static files, old addresses, the codes of links, and switching jobs."""
    router = APIRouter(include_in_schema=False)

    @router.get("/style.css")
    @router.get("/page.js")
    def file(request: Request) -> FileResponse:
        return FileResponse(FOLDER / Path(request.url.path).name, headers={"Cache-Control": "no-cache"})

    @router.get("/learning")
    @router.get("/actions")
    def moved(request: Request) -> RedirectResponse:
        return RedirectResponse(MOVED[inside(request)])

    @router.post(f"{API}{SIGN_IN_CODES}")
    def create_code(request: Request, authorization: Bearer = "") -> Response:
        try:
            code = sessions.new_code(authorization.partition(" ")[2].strip(), _address(request))
        except TooManyWrongTokens as error:
            return problems.problem(HTTPStatus.TOO_MANY_REQUESTS, str(error))
        return JSONResponse({"code": code}) if code else problems.problem(HTTPStatus.UNAUTHORIZED, "expected a token")

    @router.get("/job/{name}")
    def choose_job(request: Request, name: str, next: str = "/") -> Response:  # noqa: A002
        if sessions.actor(request).may(Role.VIEWER) and name not in api.fleet.jobs:  # strangers learn no names
            return problems.problem(HTTPStatus.NOT_FOUND, f"job {name!r} is not known")
        return RedirectResponse(URL(_local_path(next)).include_query_params(job=name), HTTPStatus.SEE_OTHER)

    return router


def _sign_in_routes(api: ApiContext, sessions: Sessions) -> APIRouter:
    router = APIRouter(include_in_schema=False)

    def signed_in(request: Request, cookie: str, target: str) -> Response:
        sessions.end(request)  # end the old session, or signing out later would leave it open
        answer = RedirectResponse(_local_path(target), HTTPStatus.SEE_OTHER)
        secure = request.url.scheme == "https"
        answer.set_cookie(sessions.cookie, cookie, max_age=LIVES_S, httponly=True, samesite="strict", secure=secure)
        return answer

    @router.get("/login")
    def login(request: Request, next: str = "/", code: str = "") -> Response:  # noqa: A002 (name of the parameter)
        if not code:
            return _login_page(next)
        if cookie := sessions.begin_by_code(code, _address(request)):
            return signed_in(request, cookie, next)
        if sessions.actor(request) is not ANONYMOUS:
            return RedirectResponse(_local_path(next), HTTPStatus.SEE_OTHER)
        return _login_page(next, "This link has expired, or was used before.", HTTPStatus.FORBIDDEN)

    @router.post("/login")
    def sign_in(
        request: Request,
        token: Annotated[str, Form(max_length=200)],
        next: Annotated[str, Form(max_length=400)] = "/",  # noqa: A002
    ) -> Response:
        try:
            cookie = sessions.begin(token, _address(request))
        except TooManyWrongTokens as error:
            answer = _login_page(next, f"Invalid token; {error}.", HTTPStatus.TOO_MANY_REQUESTS)
            answer.headers["Retry-After"] = str(error.wait_s)
            return answer
        return signed_in(request, cookie, next) if cookie else _login_page(next, "Invalid token.", HTTPStatus.FORBIDDEN)

    @router.post("/logout")
    def sign_out(request: Request) -> Response:
        actor = sessions.actor(request)
        sessions.end(request)
        if actor is not ANONYMOUS:
            api.serving(actor).record("sign_out")
        answer = RedirectResponse("/", HTTPStatus.SEE_OTHER)
        answer.delete_cookie(sessions.cookie)
        return answer

    return router


def _address(request: Request) -> str:
    return request.client.host if request.client else ""


def _local_path(target: str) -> str:
    """The path if it is on this site, else `/`: signing in must not redirect to another site."""
    return target if target.startswith("/") and not target.startswith(("//", "/\\")) else "/"


class DenyFraming:
    """Forbid other sites to show this page in a frame."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_unframed(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(FRAMED_BY_SELF if visit_of(HTTPConnection(scope)) else UNFRAMED)
            await send(message)

        await self._app(scope, receive, send_unframed)


class RequireSameOrigin:
    """Reject cross-site requests by the Origin header, which forms and WebSockets send."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] in {"http", "websocket"}:
            headers = Headers(scope=scope)
            origin = headers.get("origin")
            if origin is not None and urlsplit(origin).netloc != headers.get("host"):
                await self._reject(scope, receive, send)
                return
        await self._app(scope, receive, send)

    async def _reject(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "websocket":
            await send({"type": "websocket.close", "code": 1008})
        else:
            words = "cross-site request rejected: the Origin header must match this host"
            await problems.problem(HTTPStatus.FORBIDDEN, words)(scope, receive, send)


def _login_page(target: str, trouble: str = "", status: int = HTTPStatus.OK) -> HTMLResponse:
    """Render a plain form, which needs no scripts and suits password managers. It redirects to `target`."""
    notice = f'<p class="notice" role="alert">{escape(trouble)}</p>' if trouble else ""
    page = _LOGIN_PAGE.format(
        command=spell("open"),
        file=ADMIN_TOKEN,
        target=escape(target, quote=True),
        trouble=notice,
        nicegui=nicegui.__version__,
    )
    return HTMLResponse(page, status)
