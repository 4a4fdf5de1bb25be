"""Authentication and authorization of requests, repeated while a response is streamed."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from http import HTTPStatus
from typing import Annotated, Final
from urllib.parse import quote

from fastapi import Depends, Header, HTTPException, Query, Request
from sqlalchemy.exc import SQLAlchemyError
from starlette.datastructures import Headers
from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Receive, Scope, Send

from bitfleet.aggregator.api import problems
from bitfleet.aggregator.api.context import ACTION_OF_ROUTE, ApiContext
from bitfleet.aggregator.api.users import TooManyWrongTokens, digest_of
from bitfleet.aggregator.api.views.members import DEVICE
from bitfleet.aggregator.roles import ANONYMOUS, Actor, least
from bitfleet.aggregator.storage.tables import MAIN
from bitfleet.aggregator.transport.leaves import peers
from bitfleet.aggregator.transport.leaves.client import RootClient
from bitfleet.common.spelling import spell

RIGHTS_EVERY_S: Final = 3.0
"""How often the rights behind an open page or stream are checked again."""


def api_context(request: Request) -> ApiContext:
    api: ApiContext = request.app.state.api
    return api.serving(getattr(request.state, "actor", ANONYMOUS))


def job_api_context(
    request: Request, job: Annotated[str, Query(pattern=DEVICE, description="where the fleet has several")] = MAIN
) -> ApiContext:
    try:
        return api_context(request).of(job)
    except KeyError:
        raise HTTPException(HTTPStatus.NOT_FOUND, f"job {job!r} is not known") from None


ApiDep = Annotated[ApiContext, Depends(api_context)]
JobApiDep = Annotated[ApiContext, Depends(job_api_context)]
Bearer = Annotated[str, Header(alias="Authorization", include_in_schema=False)]


def authorized(request: Request, authorization: Bearer = "") -> None:
    """Reject users who lack the route's role (`roles.LEAST`)."""
    _require_role(request, _who(request, authorization))


def signed_in(request: Request, authorization: Bearer = "") -> None:
    """Like `authorized`, but also accept the web page's session cookie."""
    actor = _who(request, authorization)
    if actor is ANONYMOUS:
        actor = request.app.state.browser_user(request)
    try:
        _require_role(request, actor)
    except HTTPException as error:
        if error.status_code != HTTPStatus.UNAUTHORIZED or "text/html" not in request.headers.get("accept", ""):
            raise
        target = {"Location": f"/login?next={quote(request.url.path)}"}
        raise HTTPException(HTTPStatus.SEE_OTHER, "sign in first", target) from error


def known_user(request: Request) -> Actor:
    """Identify the user on a route that needs no token. Devices and unknown callers are anonymous."""
    api: ApiContext = request.app.state.api
    token = _token(request.headers.get("authorization", ""))
    return sent_by_root(request) or (api.holder(digest_of(token)) if token else request.app.state.browser_user(request))


def _who(request: Request, authorization: str) -> Actor:
    api: ApiContext = request.app.state.api
    address = request.client.host if request.client else ""
    return sent_by_root(request) or _identified(api, address, _token(authorization))


def _require_role(request: Request, actor: Actor) -> None:
    route = request.scope["route"].name
    needed = least(route)
    request.state.actor = actor
    if actor.may(needed):
        return
    if actor is ANONYMOUS:
        raise HTTPException(
            HTTPStatus.UNAUTHORIZED,
            "expected header 'Authorization: Bearer …' with the token from the file admin-token in the state folder,"
            f" or a user's token ({spell('user add')})",
            {"WWW-Authenticate": "Bearer"},
        )
    if request.method != "GET" or route in ACTION_OF_ROUTE:  # fetching a device's log is a command too
        api_context(request).require(route, request.path_params.get("name", ""))
    raise HTTPException(HTTPStatus.FORBIDDEN, actor.refusal(needed))


def _token(authorization: str) -> str:
    scheme, _, token = authorization.partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def _identified(api: ApiContext, address: str, token: str) -> Actor:
    try:
        return api.identify(token, address) if token else ANONYMOUS
    except TooManyWrongTokens as error:
        raise HTTPException(HTTPStatus.TOO_MANY_REQUESTS, str(error), {"Retry-After": str(error.wait_s)}) from None


def still_authorized(request: Request, authorization: Bearer = "") -> Callable[[], bool]:
    """Return a function that checks whether a streaming request is still authorized."""
    api: ApiContext = request.app.state.api
    needed = least(request.scope["route"].name)
    if visitor := sent_by_root(request):
        return partial(api.fleet.peers.vouches_for, visitor)
    digest = digest_of(_token(authorization))
    return lambda: api.holder(digest).may(needed)


@contextmanager
def watching(allowed: Callable[[], bool], lost: Callable[[], object]) -> Iterator[None]:
    """Call `lost` once `allowed` returns False; it is checked every few seconds while the block runs."""

    async def watch() -> None:
        while True:
            await asyncio.sleep(RIGHTS_EVERY_S)
            if not await asyncio.to_thread(_allowed_or_unknown, allowed):
                lost()
                return

    task = asyncio.create_task(watch())
    try:
        yield
    finally:
        task.cancel()


def _allowed_or_unknown(allowed: Callable[[], bool]) -> bool:
    try:
        return allowed()
    except SQLAlchemyError:
        return True  # while the database is down, there are no changes that could leak


_VISITOR: Final = "bitfleet.visitor"


class AdmitFromRoot:
    """Identifies the users of requests that the root aggregator forwards to this leaf."""

    def __init__(self, app: ASGIApp, root: RootClient) -> None:
        self._app = app
        self._root = root

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        written = Headers(scope=scope).get(peers.HEADER) if scope["type"] == "http" else None
        if written is not None:
            query = scope["query_string"].decode("latin-1")
            target = scope["raw_path"].decode("latin-1") + (f"?{query}" if query else "")
            try:
                scope[_VISITOR] = self._root.admit(written, scope["method"], target)
            except peers.PassRefused as error:
                await problems.problem(HTTPStatus.FORBIDDEN, str(error))(scope, receive, send)
                return
        await self._app(scope, receive, send)


def sent_by_root(connection: HTTPConnection) -> Actor | None:
    """Return the user for whom the root forwarded this request, or None for a direct request."""
    visitor: Actor | None = connection.scope.get(_VISITOR)
    return visitor
