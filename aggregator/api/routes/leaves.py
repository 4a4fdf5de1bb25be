"""Lists a root's leaf aggregators and forwards requests to them. A signed pass replaces the user's token or cookie."""

import asyncio
import ssl
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final, Generic, TypeVar
from urllib.parse import parse_qs, quote, urlencode, urlsplit

from anyio import from_thread
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from fastapi import APIRouter, Depends, FastAPI, HTTPException, Request
from fastapi.responses import RedirectResponse, StreamingResponse
from pydantic import BaseModel
from starlette.responses import Response
from urllib3 import BaseHTTPResponse, HTTPHeaderDict

from bitfleet.aggregator.api.async_http import ERRORS, AsyncRequest
from bitfleet.aggregator.api.auth import AdmitFromRoot, ApiDep, signed_in
from bitfleet.aggregator.api.client import API, following
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.queries import LARGEST, BadCursor, Page, Window
from bitfleet.aggregator.api.queries.fleet import leaf_views
from bitfleet.aggregator.api.routes import MISSING, DeviceName, found, reading_router, writing_router
from bitfleet.aggregator.api.views.fleet import LeafView
from bitfleet.aggregator.roles import Actor
from bitfleet.aggregator.storage.tables import Device
from bitfleet.aggregator.transport.leaves import peers
from bitfleet.aggregator.transport.leaves.client import RootClient
from bitfleet.aggregator.transport.leaves.peers import Leaf, Peers
from bitfleet.aggregator.transport.leaves.registry import Leaves
from bitfleet.protocol.wire.membership import fingerprint

Row = TypeVar("Row", bound=BaseModel)

ANSWERS_WITHIN_S: Final = 10.0
"""The timeout when the root needs a leaf's response to build its own."""
PREFIX: Final = "x-forwarded-prefix"
COOKIES: Final = ("bitfleet-zone",)
"""Name prefixes of the cookies that a leaf's page needs. None of them grants access."""
OF_CONNECTION: Final = frozenset(
    {"connection", "keep-alive", "proxy-authorization", "te", "trailer", "transfer-encoding", "upgrade", "expect"}
)
"""Hop-by-hop headers (RFC 9110, 7.6.1)."""
NOT_HANDED_ON: Final = OF_CONNECTION | {"authorization", "cookie", PREFIX, peers.HEADER}
reading = reading_router()
writing = writing_router()
handed_on = APIRouter(include_in_schema=False, dependencies=[Depends(signed_in)])
METHODS: Final = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE")
OF_LEAF: Final = "."
"""Separates a leaf's name from the rest of a cursor."""


class LeafSilent(HTTPException):
    """A leaf does not respond."""

    def __init__(self, leaf: Leaf, why: str) -> None:
        detail = f"leaf aggregator {leaf.name} does not respond at {leaf.report.address}: {why}"
        super().__init__(HTTPStatus.SERVICE_UNAVAILABLE, detail)


class LeafRequests:
    """Sends requests to leaf aggregators, and trusts the authority of each by the fingerprint in its report."""

    def __init__(self, leaves: Leaves) -> None:
        self._leaves = leaves
        self._trusted = {"": ssl.create_default_context()}
        self._silent_at = dict[str, float]()

    async def get(self, leaf: Leaf, actor: Actor, path: str, query: Mapping[str, Any]) -> BaseHTTPResponse:
        """Send a GET request to a leaf's API.

        Raises:
            LeafSilent: there is no answer. After a failure, this is raised immediately until the leaf reports again.
        """
        if time.monotonic() - leaf.seen_s < self._silent_at.get(leaf.name, 0.0):
            raise LeafSilent(leaf, "it failed to respond earlier and has not reported since")
        try:
            async with asyncio.timeout(ANSWERS_WITHIN_S):
                return await self._fetch(leaf, actor, "GET", f"{API}{path}?{urlencode(query)}")
        except (TimeoutError, LeafSilent) as error:
            self._silent_at[leaf.name] = time.monotonic()
            raise LeafSilent(leaf, str(error) or "too slow") from error

    async def post(self, leaf: Leaf, actor: Actor, path: str, body: BaseModel) -> BaseHTTPResponse:
        """Send a command to a leaf.

        Raises:
            LeafSilent: there is no answer.
        """
        return await self._fetch(leaf, actor, "POST", path, body.model_dump_json().encode())

    async def hand_on(self, leaf: Leaf, actor: Actor, request: Request, path: str) -> Response:
        """Forward a request to `path` on a leaf, and stream the response."""
        has_body = "content-length" in request.headers or "transfer-encoding" in request.headers
        with _as_silence_of(leaf):
            forwarded = await self._request(leaf, request.method, f"{quote(path)}?{request.url.query}")
            try:
                headers = _forwarded_headers(leaf, request) | self._pass_header(leaf, actor, forwarded)
                answer = await forwarded.open(headers, request.stream() if has_body else None)
            except BaseException:
                forwarded.close()
                raise
        response = StreamingResponse(forwarded.chunks(), answer.status)
        response.raw_headers = list(_returned_headers(answer))
        return response

    async def _fetch(
        self, leaf: Leaf, actor: Actor, method: str, target: str, json: bytes | None = None
    ) -> BaseHTTPResponse:
        headers = {} if json is None else {"content-type": "application/json"}
        with _as_silence_of(leaf), closing(await self._request(leaf, method, target)) as request:
            return await request.fetch(headers | self._pass_header(leaf, actor, request), json)

    async def _request(self, leaf: Leaf, method: str, target: str) -> AsyncRequest:
        if not leaf.is_there:
            raise LeafSilent(leaf, f"it was last seen {leaf.seen_s:.0f} s ago")
        path, _, query = target.partition("?")
        return AsyncRequest(method, leaf.report.address + (target if query else path), await self._trust(leaf))

    def _pass_header(self, leaf: Leaf, actor: Actor, request: AsyncRequest) -> dict[str, str]:
        asked = peers.PassedRequest(leaf.name, request.method, request.target)
        return {peers.HEADER: self._leaves.write_pass(actor, asked)}

    async def _trust(self, leaf: Leaf) -> ssl.SSLContext:
        """Trust only the leaf's authority. It certifies no other servers, so host names need no check."""
        wanted = leaf.report.authority
        if wanted not in self._trusted:
            pem = await _unverified_authority(leaf)
            try:
                found = fingerprint(x509.load_pem_x509_certificate(pem.encode()).public_bytes(Encoding.DER))
            except ValueError:
                found = ""
            if found != wanted:
                raise LeafSilent(leaf, "the server's certificate authority is not the one that the leaf reports")
            context = ssl.create_default_context(cadata=pem)
            context.check_hostname = False
            self._trusted[wanted] = context
        return self._trusted[wanted]


async def _unverified_authority(leaf: Leaf) -> str:
    """Download the certificate of a leaf's authority. The caller must check its fingerprint."""
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    with closing(AsyncRequest("GET", f"{leaf.report.address}{API}/ca", unverified)) as request:
        answer = await request.fetch({})
    return answer.data.decode(errors="replace")


@contextmanager
def _as_silence_of(leaf: Leaf) -> Iterator[None]:
    """Raise LeafSilent if a connection fails."""
    try:
        yield
    except ERRORS as error:
        raise LeafSilent(leaf, str(error) or type(error).__name__) from error


def _forwarded_headers(leaf: Leaf, request: Request) -> HTTPHeaderDict:
    headers = HTTPHeaderDict([(name, value) for name, value in request.headers.items() if name not in NOT_HANDED_ON])
    cookies = [f"{name}={value}" for name, value in request.cookies.items() if name.startswith(COOKIES)]
    if cookies:
        headers["cookie"] = "; ".join(cookies)
    headers[PREFIX] = f"{request.scope.get('root_path', '')}/leaves/{leaf.name}"
    return headers


def _returned_headers(answer: BaseHTTPResponse) -> Iterator[tuple[bytes, bytes]]:
    for written_name, value in answer.headers.items():
        name = written_name.lower()
        if name not in OF_CONNECTION and (name != "set-cookie" or value.startswith(COOKIES)):
            yield name.encode("latin-1"), value.encode("latin-1")


def install(app: FastAPI, peers: Peers) -> None:
    """Let a root's app forward requests, and a leaf's accept them. Call this after adding all other middleware."""
    app.add_exception_handler(AtLeaf, answer_of_leaf)
    if isinstance(peers, Leaves):
        app.state.leaf_requests = LeafRequests(peers)
    if isinstance(peers, RootClient):
        app.add_middleware(AdmitFromRoot, peers)


@reading.get("/leaves")
def leaves(api: ApiDep) -> list[LeafView]:
    """List the leaf aggregators of a root, by name."""
    return leaf_views(api.fleet)


@writing.delete("/leaves/{name}", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def forget_leaf(api: ApiDep, name: DeviceName) -> None:
    """Remove a leaf aggregator from the list. It is listed again if it comes back."""
    api.command(fleet_commands.forget_leaf, name)


@handed_on.api_route("/leaves/{name}", methods=["GET"])
def leaf_page(name: DeviceName) -> RedirectResponse:
    return RedirectResponse(f"/leaves/{name}/")


@handed_on.api_route("/leaves/{name}/{path:path}", methods=list(METHODS))
async def of_leaf(api: ApiDep, request: Request, name: DeviceName, path: str) -> Response:
    """Forward a request to a leaf aggregator, which checks the user's role itself."""
    leaf = found(api.fleet.peers.get(name), f"leaf aggregator {name!r}")
    return await requests_of(request).hand_on(leaf, _user(request), request, f"/{path}")


class AtLeaf(Exception):
    """The requested device belongs to a leaf, so the request must be forwarded."""

    def __init__(self, leaf: Leaf) -> None:
        self.leaf = leaf


def at_its_leaf(api: ApiDep, request: Request) -> None:
    """Forward a request about a device to its leaf aggregator.

    Raises:
        AtLeaf: handled by `answer_of_leaf`.
    """
    name: str = request.path_params.get("name", "")
    leaves = api.fleet.peers.in_order_for(name) if name else []
    if not leaves:
        return
    with api.fleet.store.reading() as session:
        if session.get(Device, name) is not None:
            return
    leaf = from_thread.run(_find, request, leaves, name)
    if leaf is not None:
        raise AtLeaf(leaf)


async def _find(request: Request, leaves: Sequence[Leaf], device: str) -> Leaf | None:
    """Find the leaf that knows a device, preferring one that has not revoked it."""
    away = list[str]()
    revoked = None
    for leaf in leaves:
        try:
            answer = await requests_of(request).get(leaf, _user(request), f"/devices/{device}", {})
        except LeafSilent:
            away.append(leaf.name)
            continue
        if answer.status != HTTPStatus.OK:
            continue
        if not answer.json()["revoked"]:
            return leaf
        revoked = leaf
    if away and revoked is None:
        raise HTTPException(
            HTTPStatus.SERVICE_UNAVAILABLE,
            f"device {device!r} may belong to a leaf aggregator that does not respond: {', '.join(sorted(away))}",
        )
    return revoked


async def answer_of_leaf(request: Request, error: Exception) -> Response:
    assert isinstance(error, AtLeaf)
    path = request.scope["path"].removeprefix(request.scope.get("root_path", ""))
    return await requests_of(request).hand_on(error.leaf, _user(request), request, path)


def is_in_leaves(window: Window) -> bool:
    """Whether a page of a list of devices starts after the root's own devices."""
    return OF_LEAF in window.cursor


@dataclass(frozen=True)
class LeafList(Generic[Row]):
    """A list of the API that has a row for each device. The rows have the field `leaf`."""

    path: str
    model: type[Row]
    query: Mapping[str, object]


async def with_rows_of_leaves(
    request: Request, leaves: Sequence[Leaf], page: Page[Row], window: Window, listed: LeafList[Row]
) -> Page[Row]:
    """Fill a page with rows from each leaf in turn. The cursor holds the leaf's name and the leaf's cursor."""
    begin, _, cursor = window.cursor.partition(OF_LEAF) if is_in_leaves(window) else ("", "", "")
    rows = page.rows
    for leaf in leaves:
        if leaf.name < begin:
            continue
        left = (window.limit or LARGEST) - len(rows)
        if not left:
            return Page(rows, f"{leaf.name}{OF_LEAF}")
        wanted = {**listed.query, "limit": left, "cursor": cursor if leaf.name == begin else ""}
        try:
            answer = await requests_of(request).get(leaf, _user(request), listed.path, wanted)
        except LeafSilent:
            continue
        if answer.status == HTTPStatus.UNPROCESSABLE_ENTITY:
            raise BadCursor(answer.json()["detail"])
        if answer.status != HTTPStatus.OK:
            raise HTTPException(HTTPStatus.BAD_GATEWAY, f"leaf aggregator {leaf.name} returned status {answer.status}")
        rows += (listed.model.model_validate(row | {"leaf": leaf.name}) for row in answer.json())
        if next_page := following("", answer.headers.get("Link", "")):
            (next_cursor,) = parse_qs(urlsplit(next_page).query)["cursor"]
            return Page(rows, f"{leaf.name}{OF_LEAF}{next_cursor}")
    return Page(rows)


def requests_of(request: Request) -> LeafRequests:
    requests: LeafRequests = request.app.state.leaf_requests
    return requests


def _user(request: Request) -> Actor:
    actor: Actor = request.state.actor
    return actor
