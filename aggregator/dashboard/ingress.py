"""Serves the page inside Home Assistant. Its supervisor forwards the requests of people who are signed in there.

See https://developers.home-assistant.io/docs/add-ons/presentation#ingress
"""

from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from starlette.datastructures import MutableHeaders
from starlette.requests import HTTPConnection
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from bitfleet.aggregator.dashboard import reverse_proxy
from bitfleet.aggregator.roles import Actor, Role

NAME_AT_MOST: Final = 40
_VISIT: Final = "bitfleet.ingress"


class User(NamedTuple):
    """A user of Home Assistant. Both values are empty if the supervisor does not know who is signed in."""

    id: str
    name: str


@dataclass(frozen=True, slots=True)
class Visit:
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
            await _refuse("This port is for Home Assistant only.", scope, receive, send)
            return
        headers = MutableHeaders(scope=scope)
        name = headers.get("x-remote-user-name", "").encode("latin-1").decode(errors="replace")
        role = self._role_of(User(headers.get("x-remote-user-id", ""), name))
        actor = Actor(f"{name[:NAME_AT_MOST]}@home-assistant", role)
        if not actor.may(Role.VIEWER):
            why = f"{name or 'This user'} has no role in bitfleet. Roles are set in the app's configuration."
            await _refuse(why, scope, receive, send)
        else:
            headers[reverse_proxy.HEADER] = headers.get("x-ingress-path", "")
            origin = urlsplit(headers.get("origin", "")).netloc
            if origin and origin == headers.get("x-forwarded-host"):  # a proxy before Home Assistant may change Host
                headers["host"] = origin
            await self._app({**scope, _VISIT: Visit(actor, self._url)}, receive, send)


async def _refuse(why: str, scope: Scope, receive: Receive, send: Send) -> None:
    if scope["type"] == "websocket":
        await send({"type": "websocket.close", "code": 1008})
    else:
        await PlainTextResponse(why, HTTPStatus.FORBIDDEN)(scope, receive, send)


def visit_of(connection: HTTPConnection) -> Visit | None:
    """Return None unless the request came through Home Assistant."""
    visit: Visit | None = connection.scope.get(_VISIT)
    return visit


def url_for_devices(connection: HTTPConnection) -> str:
    """The aggregator's address as devices need it: usually that of the page."""
    visit = visit_of(connection)
    return visit.url_for_devices if visit else str(connection.base_url).rstrip("/")
