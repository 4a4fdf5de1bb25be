"""Where requests come from: a reverse proxy with a path prefix, Home Assistant's ingress, or another site."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import HTTPConnection
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from bitfleet.aggregator.api import problems
from bitfleet.aggregator.roles import Actor, Role

# --- a path prefix ---

_PREFIX_HEADER: Final = "x-forwarded-prefix"
_PREFIX: Final = re.compile(r"(/[\w.~-]+)+", re.ASCII)
"""Valid prefixes. Anything else is ignored, since anyone can send the header."""


class UnderPath:
    """Makes a proxy's prefix the application's root path, and adds it to redirects."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        prefix = Headers(scope=scope).get(_PREFIX_HEADER, "").rstrip("/") if scope["type"] == "http" else ""
        if not _PREFIX.fullmatch(prefix):
            await self._app(scope, receive, send)
            return
        inner = {
            **scope,
            "headers": [(name, value) for name, value in scope["headers"] if name != _PREFIX_HEADER.encode()],
            "root_path": prefix,
            "path": _under(prefix, scope["path"]),  # ASGI expects the prefix here, but most proxies strip it
        }

        async def send_prefixed(message: Message) -> None:
            if message["type"] == "http.response.start":
                answer = MutableHeaders(scope=message)
                if answer.get("location", "").startswith("/"):
                    answer["location"] = _under(prefix, answer["location"])
            await send(message)

        await self._app(inner, receive, send_prefixed)


def _under(prefix: str, path: str) -> str:
    return path if f"{path}/".startswith(f"{prefix}/") else prefix + path


# --- Home Assistant ---
# Its supervisor forwards the requests of people who are signed in there.
# See https://developers.home-assistant.io/docs/add-ons/presentation#ingress

_NAME_AT_MOST: Final = 40
_FORWARDED: Final = "bitfleet.ingress"


class User(NamedTuple):
    """A user of Home Assistant. Both values are empty if the supervisor does not know who is signed in."""

    id: str
    name: str


@dataclass(frozen=True, slots=True)
class Forwarded:
    """Who sent a request through Home Assistant, and the URL that devices use instead of the page's."""

    actor: Actor
    url_for_devices: str


class Ingress:
    """Accepts requests only from the address `supervisor`, and therefore trusts the user that their headers name."""

    def __init__(self, app: ASGIApp, supervisor: str, role_of: Callable[[User], Role], url_for_devices: str) -> None:
        self._app = app
        self._supervisor = supervisor
        self._role_of = role_of
        self._url = url_for_devices

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        if scope["client"][0] != self._supervisor:
            await PlainTextResponse("This port is for Home Assistant only.", HTTPStatus.FORBIDDEN)(scope, receive, send)
            return
        headers = MutableHeaders(scope=scope)
        name = headers.get("x-remote-user-name", "").encode("latin-1").decode(errors="replace")
        role = self._role_of(User(headers.get("x-remote-user-id", ""), name))
        actor = Actor(f"{name[:_NAME_AT_MOST]}@home-assistant", role)
        if not actor.may(Role.VIEWER):
            why = f"{name or 'This user'} has no role in bitfleet. Roles are set in the app's configuration."
            await PlainTextResponse(why, HTTPStatus.FORBIDDEN)(scope, receive, send)
            return
        headers[_PREFIX_HEADER] = headers.get("x-ingress-path", "")
        origin = urlsplit(headers.get("origin", "")).netloc
        if origin and origin == headers.get("x-forwarded-host"):  # a proxy before Home Assistant may change Host
            headers["host"] = origin
        await self._app({**scope, _FORWARDED: Forwarded(actor, self._url)}, receive, send)


def home_assistant_of(connection: HTTPConnection) -> Forwarded | None:
    """Return None unless the request came through Home Assistant."""
    forwarded: Forwarded | None = connection.scope.get(_FORWARDED)
    return forwarded


def url_for_devices(connection: HTTPConnection) -> str:
    """The aggregator's address as devices need it: usually that of the page."""
    forwarded = home_assistant_of(connection)
    return forwarded.url_for_devices if forwarded else str(connection.base_url).rstrip("/")


# --- other sites ---

_UNFRAMED: Final = {"Content-Security-Policy": "frame-ancestors 'none'", "X-Frame-Options": "DENY"}
"""Prevents clickjacking: another site could hide this page in a frame and trick users into pressing its buttons."""
_FRAMED_BY_SELF: Final = {"Content-Security-Policy": "frame-ancestors 'self'", "X-Frame-Options": "SAMEORIGIN"}
"""Home Assistant shows the page in a frame, under its own address."""


class RejectOtherSites:
    """Rejects cross-site requests by their Origin header, and forbids other sites to show the page in a frame."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        connection = HTTPConnection(scope)
        origin = connection.headers.get("origin")
        if origin is not None and urlsplit(origin).netloc != connection.headers.get("host"):
            detail = "cross-site request rejected: the Origin header must match this host"
            await problems.problem(HTTPStatus.FORBIDDEN, detail)(scope, receive, send)
            return

        async def send_unframed(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(_FRAMED_BY_SELF if home_assistant_of(connection) else _UNFRAMED)
            await send(message)

        await self._app(scope, receive, send_unframed)
