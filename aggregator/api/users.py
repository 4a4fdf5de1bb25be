"""API users and their tokens, of which only the SHA-256 is stored, and a rate limit for invalid tokens.

Valid tokens are never limited; otherwise any program on a machine could lock out its administrator. Tokens have 32
random bytes and cannot be guessed, so the limit is aimed at programs that keep using a revoked token.
"""

import hmac
import secrets
import threading
import time
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Hashable
from hashlib import sha256
from math import ceil
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.roles import ANONYMOUS, GIVEN, LOCAL, Actor, Role
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import User
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.wire.topics import check_name

WRONG_AT_MOST: Final = 20
WITHIN_S: Final = 60.0
ADDRESSES_AT_MOST: Final = 4096
"""Beyond this, the least recent address is dropped, so that an attacker with many addresses cannot exhaust memory."""
ENTRIES_PER_DAY: Final = 100
"""At this rate it takes years to fill the audit log."""
DAY_S: Final = 86400


def digest_of(token: str) -> bytes:
    return sha256(token.encode()).digest()


def holder(session: JobSession, digest: bytes, admin_token: str) -> Actor:
    """The user whose token has this digest. Comparing digests takes the same time for any guess."""
    if hmac.compare_digest(digest, digest_of(admin_token)):
        return LOCAL
    row = session.scalar(select(User).where(User.digest == digest))
    return ANONYMOUS if row is None else Actor(row.name, Role(row.role))


def add_user(fleet: FleetContext, name: str, role: str) -> str:
    """Create a user and return their token."""
    try:
        check_name(name, "user")
    except ProtocolError as error:
        raise CommandRefused(Fault.INVALID, str(error)) from error
    if name == LOCAL.name:
        raise CommandRefused(Fault.INVALID, f"user {name!r}: the audit log calls the administrator's token that")
    if role not in GIVEN:
        raise CommandRefused(Fault.INVALID, f"role {role!r}: expected one of {', '.join(GIVEN)}")
    token = secrets.token_urlsafe(32)
    with fleet.store.transaction() as session:
        if session.get(User, name) is not None:
            raise CommandRefused(Fault.CONFLICT, f"user {name!r} already exists: remove it first")
        session.add(User(name=name, role=str(role), digest=digest_of(token), made_at=fleet.clock()))
    return token


def remove_user(fleet: FleetContext, name: str) -> None:
    with fleet.store.transaction() as session:
        row = session.get(User, name)
        if row is None:
            raise CommandRefused(Fault.NOT_FOUND, f"user {name!r} is not known")
        session.delete(row)


class TooManyWrongTokens(Exception):
    """An address has sent too many wrong tokens and is blocked for `wait_s`."""

    def __init__(self, address: str, wait_s: float) -> None:
        self.wait_s = ceil(wait_s)
        super().__init__(f"too many wrong tokens from {address}: try again in {self.wait_s} s")


class Throttle:
    """Counts wrong tokens by address."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._wrong: OrderedDict[str, tuple[float, int]] = OrderedDict()

    def wrong(self, address: str) -> None:
        """Count a wrong token.

        Raises:
            TooManyWrongTokens: the address has sent too many.
        """
        with self._lock:
            now = self._clock()
            since, count = self._wrong.pop(address, (now, 0))
            if now - since >= WITHIN_S:
                since = now
                count = 0
            self._wrong[address] = (since, count + 1)
            if len(self._wrong) > ADDRESSES_AT_MOST:
                self._wrong.popitem(last=False)
        if count >= WRONG_AT_MOST:
            raise TooManyWrongTokens(address, since + WITHIN_S - now)


class AuditQuota:
    """Keeps sign-ins, downloads, refused commands and wrong tokens from flooding the audit log."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._day = 0.0
        self._seen = defaultdict[str, set[Hashable]](set)

    def admits(self, account: str, event: Hashable, now: float) -> bool:
        """Whether to record an event: each only once a day, and at most `ENTRIES_PER_DAY` for one account."""
        with self._lock:
            if now // DAY_S != self._day:
                self._day = now // DAY_S
                self._seen.clear()
            seen = self._seen[account]
            if event in seen or len(seen) >= ENTRIES_PER_DAY:
                return False
            seen.add(event)
            return True
