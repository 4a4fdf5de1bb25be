"""Join or change fleets: UNPROVISIONED → JOINING → PENDING → IDLE, or from one fleet to another.

A new token makes the device ask to join, even if it is already a member. It keeps its old membership until the
aggregator accepts the request.
"""

import logging
import math
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Final

import urllib3

from bitfleet.common.spelling import spell
from bitfleet.common.text_files import NotText, text_of
from bitfleet.edge.connection.failures import delays_s
from bitfleet.edge.connection.join import (
    JoinError,
    OtherFleet,
    Pending,
    Redirected,
    TokenRefused,
    Unavailable,
    confirmed,
    join,
    join_command,
    rejoin,
    unreachable,
)
from bitfleet.edge.connection.membership import (
    Membership,
    MembershipError,
    commit_membership,
    load_membership,
    save_membership,
    staging,
)
from bitfleet.edge.connection.trust import AUTHORITY, Trust, TrustError
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import Config, default_device
from bitfleet.edge.storage.files import remove
from bitfleet.edge.storage.journal import MEMBER, Journal, Lifecycle
from bitfleet.edge.system.board import clock_is_unset, local_time
from bitfleet.edge.system.waiting import Waiting
from bitfleet.protocol.wire.membership import split_token
from bitfleet.protocol.wire.signing import SigningKey

log = logging.getLogger(__name__)

CLOCK_PATIENCE_S: Final = 120
"""How long to wait for a time server. A site may have none, so the fleet's own certificates are valid from 1970."""


@dataclass(frozen=True)
class Provisioner:
    """Makes a device a member, and waits for an operator's approval if needed.

    `wait` sleeps for the given seconds and returns whether the program should exit. `patience_s` limits the wait for an
    unresponsive aggregator. The service passes None: a member then carries on without the aggregator, and any other
    device waits indefinitely.
    """

    config: Config
    journal: Journal
    key: SigningKey
    http: urllib3.PoolManager
    wait: Callable[[float], bool]
    rng: random.Random = field(default_factory=random.Random)
    patience_s: float | None = None

    def membership(self) -> Membership | None:
        """Return the membership, joining first if there is none or there is a new token. The token is then erased.

        Returns None if the program is stopped before the aggregator responds.

        Raises:
            JoinError: the token is missing or rejected, the name is taken, or the device was revoked.
            ConfigError: no aggregator is set.
            MembershipError: the existing membership file is damaged.
            TrustError: the token is from a different aggregator.
        """
        commit_membership(self.config.state_dir, self.journal)
        token = _token(self.config)
        member = self._load(token)
        if member is None:
            joined = self._ask_until_answered(None, token)
        elif token and self._is_new(token):
            joined = self._move(member, token)
        else:
            joined = member if self.patience_s is None else self._confirmed(member)
            remove(self.config.token_path)
        if joined is not None and self.journal.record.lifecycle not in MEMBER:
            self._enter(Lifecycle.JOINING)
            self.journal.move(Lifecycle.IDLE)
        return joined

    def _load(self, token: str) -> Membership | None:
        try:
            member = load_membership(self.config.state_dir)
        except MembershipError:
            if not token:
                raise
            return None
        if self.journal.record.lifecycle is Lifecycle.REVOKED and not token:
            raise JoinError(f"device {self.config.device}: revoked by its aggregator; {rejoin(self.config)}")
        if member is not None and not self.journal.record.member:  # from a version that did not store it
            self.journal.change(member=member.identity)
        return member

    def _is_new(self, token: str) -> bool:
        """Whether the token or the aggregator differs from the last time.

        A service may be restarted many times with the same values.
        """
        record = self.journal.record
        used = record.token_digest == _digest(token) and record.aggregator == self.config.aggregator
        return not used or record.lifecycle is Lifecycle.REVOKED

    def _move(self, member: Membership, token: str) -> Membership | None:
        """Join with a new token; if that fails, the device keeps its membership."""
        revoked = self.journal.record.lifecycle is Lifecycle.REVOKED
        try:
            return self._ask_until_answered(member, token)
        except Unavailable as error:
            if self.patience_s is None:
                Waiting(member.device).report(f"{error}; remains a member of fleet {member.fleet} until then")
                return member
            remove(self.config.token_path)
            raise type(error)(_and_remains(error, member)) from error
        except (ConfigError, JoinError, TrustError) as error:
            remove(self.config.token_path)
            raise type(error)(str(error) if revoked else _and_remains(error, member)) from error

    def _confirmed(self, member: Membership) -> Membership:
        """The membership as the aggregator knows it, or as it is on the disk if the aggregator does not respond."""
        record = self.journal.record
        config = replace(self.config, aggregator=record.home(self.config.aggregator))
        before = record.aggregator
        if not config.aggregator:
            return member
        try:
            found = confirmed(config, member, self.key, self.http)
        except OtherFleet as error:
            advice = f"get a token from its operator ({spell('token')}) and run {join_command(config)}"
            raise OtherFleet(f"{error}; to join that one, {advice}") from error
        except Unavailable as error:
            if before not in {"", self.config.aggregator}:
                raise Unavailable(_and_remains(error, member)) from error
            return member
        if found != member:  # the broker's address has changed
            save_membership(config.state_dir, found)
        self.journal.change(
            aggregator=self.config.aggregator, leaf=record.leaf if before == self.config.aggregator else ""
        )
        return found

    def _ask_until_answered(self, member: Membership | None, token: str) -> Membership | None:
        """Repeat the request until the aggregator accepts or rejects it, or the timeout expires."""
        if not self.config.aggregator:
            raise ConfigError("aggregator: expected its URL, for example http://10.0.0.2:8700 (--aggregator)")
        if member is None and self.config.device.startswith("-"):
            raise ConfigError(
                f"device = {self.config.device!r}: must not begin with -, which commands read as an option"
            )
        if not token:
            raise TokenRefused(
                f"device {self.config.device} has not joined a fleet and {self.config.token_path} holds no token;"
                f" get one from the operator ({spell('token')}) and run {join_command(self.config)}"
            )
        revoked = self.journal.record.lifecycle is Lifecycle.REVOKED
        stays = member is not None and not revoked
        fallback = Lifecycle.IDLE if stays else Lifecycle.REVOKED if revoked else Lifecycle.UNPROVISIONED
        with staging(self.config.state_dir) as folder, Waiting(self.config.device) as waiting:
            if self._wait_for_clock(waiting):
                return None
            began_s = time.monotonic()
            for delay_s in delays_s(self.rng):
                self._enter(Lifecycle.JOINING)
                pause_s = delay_s
                try:
                    return self._ask(member, token, Trust(folder))
                except Pending:
                    self._enter(Lifecycle.PENDING)
                    key = f"its public key begins with {self.key.public.raw.hex()[:16]}"
                    waiting.report(f"approval: {spell('approve')} {self.config.device}, on the aggregator; {key}")
                except Unavailable as error:
                    left_s = self._left_s(began_s, stays=stays)
                    if left_s <= 0:
                        self._enter(fallback)
                        waited = f"; gave up after {self.patience_s:g} s (--timeout)" if self.patience_s else ""
                        raise type(error)(f"{error}{waited}") from error
                    waiting.report(str(error))
                    pause_s = min(delay_s, left_s)
                except (JoinError, TrustError):
                    self._enter(fallback)
                    raise
                if self.wait(pause_s):
                    break
        return None

    def _left_s(self, began_s: float, *, stays: bool) -> float:
        """Return how much longer to wait for the aggregator. A member carries on without it."""
        if self.patience_s is None:
            return 0.0 if stays else math.inf
        return self.patience_s - (time.monotonic() - began_s)

    def _wait_for_clock(self, waiting: Waiting) -> bool:
        """Wait until the clock is set, because certificates depend on it. Returns whether the program should exit."""
        if self.config.aggregator.startswith("https:") and clock_is_unset(began_s := time.time()):
            waiting.report(f"a time server: this device's clock says {local_time(began_s)}")
            for _ in range(CLOCK_PATIENCE_S):
                if self.wait(1.0):
                    return True
                if not clock_is_unset(time.time()):
                    break
        return False

    def _ask(self, member: Membership | None, token: str, trust: Trust) -> Membership:
        """Join the aggregator or the leaf it redirects to, and replace the old membership."""
        config = self.config
        leaf = ""
        try:
            membership = self._join(config.aggregator, member, token, trust)
        except Redirected as sent:
            leaf = sent.url
            remove(trust.folder / AUTHORITY)
            membership = self._join(leaf, member, sent.token, trust)
        save_membership(trust.folder, membership)
        if member is not None and member.identity != membership.identity:
            log.info(
                "device %s: leaves fleet %s, whose aggregator lists it until an operator revokes it there",
                member.device,
                member.fleet,
            )
        commit_membership(config.state_dir, self.journal)
        self.journal.change(aggregator=config.aggregator, token_digest=_digest(token), leaf=leaf)
        remove(config.token_path)
        return membership

    def _join(self, url: str, member: Membership | None, token: str, trust: Trust) -> Membership:
        secret, authority = split_token(token)
        self._pin(url, authority, trust)
        guarded = url.startswith("https:")
        return join(
            trust.connections(self.http) if guarded else self.http,
            url,
            device=self._name(member),
            key=self.key,
            token=secret,
            trust=trust if guarded else None,
        )

    def _name(self, member: Membership | None) -> str:
        """Return the name to join under. A member keeps its name by default, because container hostnames change."""
        named = self.config.device != default_device()
        return self.config.device if named or member is None else member.device

    def _pin(self, url: str, authority: str, trust: Trust) -> None:
        """Pin the fleet's authority before the first request, using the token or the stored certificate."""
        known = self.config.state_dir / AUTHORITY
        if authority and not url.startswith("https:"):
            raise JoinError(f"aggregator {url}: the token is for a fleet with TLS: expected a URL https://…")
        if authority:
            try:
                trust.pin(url, authority)
            except (urllib3.exceptions.HTTPError, OSError) as error:
                raise unreachable(url, error) from error
        elif known.exists() and self.journal.record.aggregator in {"", url}:
            trust.keep_authority(known.read_text(encoding="utf-8"))

    def _enter(self, state: Lifecycle) -> None:
        if self.journal.record.lifecycle is not state:
            self.journal.move(state)


def _and_remains(error: Exception, member: Membership) -> str:
    return f"{error}; device {member.device} stays a member of fleet {member.fleet}"


def _digest(token: str) -> str:
    return sha256(token.encode()).hexdigest()


def _token(config: Config) -> str:
    try:
        return text_of(config.token_path.read_bytes()).strip()
    except FileNotFoundError:
        return ""
    except NotText as error:
        raise ConfigError(f"token file {config.token_path}: {error}") from error
