"""Signing in and out. A browser sends its token once and receives an HttpOnly, SameSite cookie.

A session stores the user's identity but not their role, which is read from the database for every page and action. The
database stores digests of the cookies, so restarting the aggregator signs nobody out.
"""

import secrets
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass
from hashlib import sha256
from http import HTTPStatus
from typing import Annotated, Final

from fastapi import APIRouter, Form, Request, Response
from fastapi.responses import JSONResponse, RedirectResponse
from sqlalchemy.exc import SQLAlchemyError
from starlette.requests import HTTPConnection

from bitfleet.aggregator.api import problems
from bitfleet.aggregator.api.auth import Bearer, sent_by_root
from bitfleet.aggregator.api.client import API, SIGN_IN_CODES
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.users import TooManyWrongTokens, digest_of
from bitfleet.aggregator.dashboard.proxies import home_assistant_of
from bitfleet.aggregator.dashboard.rendering import Visit
from bitfleet.aggregator.errors import Busy
from bitfleet.aggregator.roles import ANONYMOUS, Actor
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.state_dir import ADMIN_TOKEN

LIVES_S: Final = 12 * 3600
"""A working day."""
LINK_LIVES_S: Final = 900
"""A link may stay in a terminal or a browser's history, so it is soon worthless."""
MOST: Final = 1000
"""The session limit. Beyond it, the oldest session ends."""


@dataclass(frozen=True, slots=True)
class Session:
    """One sign-in: the digest of the user's token, and the expiry time."""

    token: str
    ends_at: float


class Sessions:
    """The sessions of one aggregator, by the digests of their cookies.

    Attributes:
        cookie: the cookie's name. It differs per aggregator, because browsers send a host's cookies to all ports.
    """

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        with api.fleet.store.reading() as session:
            self._known = {key: Session(**fields) for key, fields in entries.SIGN_IN.by_owner(session).items()}
        self._links = dict[str, Session]()
        self.cookie = f"bitfleet-{sha256(api.fleet.server_key.raw).hexdigest()[:12]}"

    def begin(self, token: str, address: str) -> str | None:
        """Start a session and return its cookie, or None if the token is invalid.

        Raises:
            TooManyWrongTokens: the address has sent too many invalid tokens.
        """
        token = token.strip()
        return self._begin(self._api.identify(token, address), digest_of(token), address)

    def new_code(self, token: str, address: str) -> str | None:
        """Return the code of a link that signs the token's user in once. Raises like `begin`."""
        if self._api.identify(token, address) is ANONYMOUS:
            return None
        code = secrets.token_urlsafe(24)
        self._links[_key(code)] = Session(digest_of(token).hex(), self._api.fleet.monotonic() + LINK_LIVES_S)
        for key in list(self._links)[:-MOST]:
            self._links.pop(key, None)
        return code

    def begin_by_code(self, code: str, address: str) -> str | None:
        """Like `begin`, for a link. Its user's rights are those of this moment."""
        link = self._links.pop(_key(code), None)
        if link is None or link.ends_at < self._api.fleet.monotonic():
            return None
        return self._begin(self._api.holder(digest := bytes.fromhex(link.token)), digest, address)

    def _begin(self, actor: Actor, token_digest: bytes, address: str) -> str | None:
        if actor is ANONYMOUS:
            return None
        self._api.serving(actor).record("sign_in", address=address)
        cookie = secrets.token_urlsafe(32)
        newest_first = sorted(self._known, key=lambda key: self._known[key].ends_at, reverse=True)
        over = [
            key for place, key in enumerate(newest_first) if place >= MOST - 1 or not self._is_valid(self._known[key])
        ]
        self._known[_key(cookie)] = Session(token_digest.hex(), self._api.fleet.clock() + LIVES_S)
        self._store(_key(cookie), without=over)
        return cookie

    def end(self, connection: HTTPConnection) -> None:
        key = self._key_of(connection)
        if key in self._known:
            self._store(without=[key])

    def _store(self, *new: str, without: Iterable[str]) -> None:
        """Store a change. If the write fails, the change lasts until the aggregator restarts."""
        for key in (gone := list(without)):
            self._known.pop(key, None)
        added = {key: asdict(self._known[key]) for key in new}

        def write() -> None:
            with self._api.fleet.store.transaction() as session:
                for key in gone:
                    entries.SIGN_IN.delete(session, key)
                for key, fields in added.items():
                    entries.SIGN_IN.put(session, fields, key)

        with suppress(Busy, SQLAlchemyError):
            self._api.submit(write)

    def _is_valid(self, session: Session) -> bool:
        """Whether a session is still valid. An expiry beyond the maximum lifetime means that the clock has changed."""
        return 0 < session.ends_at - self._api.fleet.clock() <= LIVES_S

    def actor(self, connection: HTTPConnection) -> Actor:
        """Return the user signed in here, at the root or in Home Assistant, with their current role, or ANONYMOUS."""
        if forwarded := home_assistant_of(connection):
            return forwarded.actor
        if visitor := sent_by_root(connection):
            return visitor if self._api.fleet.peers.vouches_for(visitor) else ANONYMOUS
        session = self._known.get(self._key_of(connection))
        if session is None or not self._is_valid(session):
            return ANONYMOUS
        return self._api.holder(bytes.fromhex(session.token))

    def _key_of(self, connection: HTTPConnection) -> str:
        return _key(connection.cookies.get(self.cookie, ""))


def _key(cookie: str) -> str:
    return sha256(cookie.encode()).hexdigest()


def sign_in_routes(sessions: Sessions) -> APIRouter:
    router = APIRouter(include_in_schema=False)

    @router.post(f"{API}{SIGN_IN_CODES}")
    def create_code(request: Request, authorization: Bearer = "") -> Response:
        try:
            code = sessions.new_code(authorization.partition(" ")[2].strip(), _address(request))
        except TooManyWrongTokens as error:
            return problems.problem(HTTPStatus.TOO_MANY_REQUESTS, str(error))
        return JSONResponse({"code": code}) if code else problems.problem(HTTPStatus.UNAUTHORIZED, "expected a token")

    @router.get("/login")
    def login(request: Request, next: str = "/", code: str = "") -> Response:  # noqa: A002 (name of the parameter)
        if not code:
            return _login_page(request, next)
        if cookie := sessions.begin_by_code(code, _address(request)):
            return _signed_in(sessions, request, cookie, next)
        if sessions.actor(request) is not ANONYMOUS:
            return RedirectResponse(_local_path(next), HTTPStatus.SEE_OTHER)
        return _login_page(request, next, "This link has expired, or was used before.", HTTPStatus.FORBIDDEN)

    @router.post("/login")
    def sign_in(request: Request, token: Annotated[str, Form()] = "", next: Annotated[str, Form()] = "/") -> Response:  # noqa: A002
        try:
            cookie = sessions.begin(token, _address(request))
        except TooManyWrongTokens as error:
            answer = _login_page(request, next, f"Invalid token; {error}.", HTTPStatus.TOO_MANY_REQUESTS)
            answer.headers["Retry-After"] = str(error.wait_s)
            return answer
        if cookie is None:
            return _login_page(request, next, "Invalid token.", HTTPStatus.FORBIDDEN)
        return _signed_in(sessions, request, cookie, next)

    @router.post("/logout")
    def sign_out(request: Request) -> Response:
        visit = Visit.of(request)
        sessions.end(request)
        if visit.actor is not ANONYMOUS:
            visit.api.record("sign_out")
        answer = RedirectResponse("/", HTTPStatus.SEE_OTHER)
        answer.delete_cookie(sessions.cookie)
        return answer

    return router


def _signed_in(sessions: Sessions, request: Request, cookie: str, target: str) -> Response:
    sessions.end(request)  # end the old session, or signing out later would leave it open
    answer = RedirectResponse(_local_path(target), HTTPStatus.SEE_OTHER)
    secure = request.url.scheme == "https"
    answer.set_cookie(sessions.cookie, cookie, max_age=LIVES_S, httponly=True, samesite="strict", secure=secure)
    return answer


def _address(request: Request) -> str:
    return request.client.host if request.client else ""


def _local_path(target: str) -> str:
    """The path if it is on this site, else `/`: signing in must not redirect to another site."""
    return target if target.startswith("/") and not target.startswith(("//", "/\\")) else "/"


def _login_page(request: Request, target: str, refusal: str = "", status: int = HTTPStatus.OK) -> Response:
    """A plain form, which needs no scripts and suits password managers. It redirects to `target`."""
    return Visit.of(request).render("login.html", {"target": target, "refusal": refusal, "file": ADMIN_TOKEN}, status)
