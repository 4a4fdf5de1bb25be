"""Browser sessions. A browser sends its token once and receives an HttpOnly, SameSite cookie.

A session stores the user's identity but not their role, which is read from the database for every page and action. The
database stores digests of the cookies, so restarting the aggregator signs nobody out.
"""

import secrets
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass
from hashlib import sha256
from typing import Final

from sqlalchemy.exc import SQLAlchemyError
from starlette.requests import HTTPConnection

from bitfleet.aggregator.api.auth import sent_by_root
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.users import digest_of
from bitfleet.aggregator.dashboard.ingress import visit_of
from bitfleet.aggregator.errors import Busy, CommandRefused, Fault
from bitfleet.aggregator.roles import ANONYMOUS, Actor, least
from bitfleet.aggregator.storage import entries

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
        if visit := visit_of(connection):
            return visit.actor
        if visitor := sent_by_root(connection):
            return visitor if self._api.fleet.peers.vouches_for(visitor) else ANONYMOUS
        session = self._known.get(self._key_of(connection))
        if session is None or not self._is_valid(session):
            return ANONYMOUS
        return self._api.holder(bytes.fromhex(session.token))

    def authorized(self, connection: HTTPConnection, route: str) -> Actor:
        """Return the user who is signed in now. Raises CommandRefused unless they may use this route of the API."""
        actor = self.actor(connection)
        needed = least(route)
        if actor is ANONYMOUS:
            raise CommandRefused(Fault.FORBIDDEN, "you are no longer signed in: sign in again")
        if not actor.may(needed):
            raise CommandRefused(Fault.FORBIDDEN, actor.refusal(needed))
        return actor

    def _key_of(self, connection: HTTPConnection) -> str:
        return _key(connection.cookies.get(self.cookie, ""))


def _key(cookie: str) -> str:
    return sha256(cookie.encode()).hexdigest()
