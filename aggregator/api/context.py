"""The parts of the service that the HTTP API uses."""

import logging
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from threading import Lock
from typing import Concatenate, Final, ParamSpec, Protocol, TypeVar

from prometheus_client import CollectorRegistry
from sqlalchemy.exc import SQLAlchemyError

from bitfleet.aggregator.api.users import AuditQuota, Throttle, digest_of, holder
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.errors import Busy, CommandRefused, Fault
from bitfleet.aggregator.members.cards import Cards
from bitfleet.aggregator.roles import ANONYMOUS, Actor, Role, least
from bitfleet.aggregator.storage import audit
from bitfleet.aggregator.storage.feed import Feed
from bitfleet.protocol.wire.ladder import LadderListing

P = ParamSpec("P")
T = TypeVar("T")
HOUR_S: Final = 3600
ACTION_OF_ROUTE: Final = {
    "abort": "abort_round",
    "log_of_device": "request_log",
    "restore": "go_back",
    "revoke_devices": "revoke",
}
"""The commands that the audit log does not call after their routes."""
_OBJECT: Final = re.compile(r"[\w@.+-]{1,64}", re.ASCII)
"""A refused request is not validated, and its object is logged only if it is a plain name."""

log = logging.getLogger("bitfleet.aggregator")


class Submit(Protocol):
    """Run a function on the coordinator thread, the only one that may write, and return its result."""

    def __call__(self, run: Callable[[], T], patience_s: float = ...) -> T: ...


@dataclass(frozen=True)
class ApiContext:
    """The context of one API request.

    Attributes:
        context: the requested job. Its store can be read freely; changes go through `submit`.
        connected: whether the broker is connected.
        admin_token: the local administrator's token.
        broker_for: the broker's URL for a device that reached the API under the given host name.
        broker_trust: the authority that certifies the broker, `fleet` or `system`.
        loopback_only: whether the API listens only on this machine, where no board can reach it.
        prove_identity: signs a device's challenge with the aggregator's key.
        cards: what the web page prepares cards with; None if the program that serves has nothing for that.
        sign_listing: encodes a device's ladder, with the aggregator's signature.
        large_change: held by the request that is changing many devices.
    """

    context: JobContext
    submit: Submit
    connected: Callable[[], bool]
    admin_token: str
    broker_for: Callable[[str], str]
    broker_trust: str = "system"
    loopback_only: bool = False
    actor: Actor = ANONYMOUS
    throttle: Throttle = field(default_factory=Throttle)
    quota: AuditQuota = field(default_factory=AuditQuota)
    feed: Feed = field(default_factory=lambda: Feed(0))
    registry: CollectorRegistry = field(default_factory=CollectorRegistry)
    prove_identity: Callable[[bytes], bytes] = field(default=lambda _: b"")
    cards: Cards | None = None
    sign_listing: Callable[[LadderListing], bytes] = field(default=lambda _: b"")
    large_change: Lock = field(default_factory=Lock)

    def identify(self, token: str, address: str) -> Actor:
        """Return the owner of a token sent from `address`, or the anonymous user if the token is invalid.

        Raises:
            TooManyWrongTokens: the address has sent too many invalid tokens.
        """
        actor = self.holder(digest_of(token))
        if actor is ANONYMOUS:
            self.throttle.wrong(address)
            self._record_wrong_token(address)
        return actor

    def _record_wrong_token(self, address: str) -> None:
        now = self.fleet.clock()
        if self.quota.admits(ANONYMOUS.name, (address, now // HOUR_S), now):
            stranger = Actor(address[:64], Role.ANYONE)
            self.record_outcome(audit.AuditedCommand(stranger, "wrong_token"), "no user has this token")

    def record(self, action: str, **detail: str | int) -> None:
        """Record a user action that is not a command, such as signing in, in the audit log."""
        now = self.fleet.clock()
        if self.quota.admits(f"{self.actor.name} {action}", (int(now), *detail.values()), now):
            self.record_outcome(audit.AuditedCommand(self.actor, action, "", detail))

    def require(self, route: str, about: str = "") -> None:
        """Raise CommandRefused, and record that, unless the user may run this route's command on the object `about`."""
        needed = least(route)
        if self.actor.may(needed):
            return
        refusal = self.actor.refusal(needed)
        action = ACTION_OF_ROUTE.get(route, route)
        command = audit.AuditedCommand(self.actor, action, about if _OBJECT.fullmatch(about) else "")
        now = self.fleet.clock()
        if self.quota.admits(f"{self.actor.name} refused", (int(now), action, command.object), now):
            self.record_outcome(command, refusal)
        raise CommandRefused(Fault.FORBIDDEN, refusal)

    def record_outcome(self, command: audit.AuditedCommand, outcome: str = audit.DONE) -> None:
        """People must be able to sign in while the disk is full, so a failure is only logged."""
        try:
            self.submit(partial(self._write, command, outcome))
        except (Busy, TimeoutError, SQLAlchemyError) as error:
            log.warning(
                "%s by %s is not in the audit log (%s)", command.action, command.actor.name, type(error).__name__
            )

    def _write(self, command: audit.AuditedCommand, outcome: str) -> None:
        with self.fleet.store.transaction() as session:
            audit.record(session, command, self.fleet.clock(), outcome)

    def holder(self, digest: bytes) -> Actor:
        with self.context.store.reading() as session:
            return holder(session, digest, self.admin_token)

    def serving(self, actor: Actor) -> "ApiContext":
        return replace(self, actor=actor)

    @property
    def fleet(self) -> FleetContext:
        return self.context.fleet

    def command(self, act: Callable[Concatenate[FleetContext, P], T], *arguments: P.args, **named: P.kwargs) -> T:
        """Run a fleet command and record its outcome in the audit log."""
        command = audit.AuditedCommand.of(self.actor, act, arguments, named)
        return self.audited(command, lambda: act(self.fleet, *arguments, **named))

    def job_command(self, act: Callable[Concatenate[JobContext, P], T], *arguments: P.args, **named: P.kwargs) -> T:
        """Run a job command and record its outcome in the audit log."""
        command = audit.AuditedCommand.of(self.actor, act, arguments, named)
        if len(self.fleet.jobs) > 1:
            command = replace(command, detail={**(command.detail or {}), "job": self.context.name})
        return self.audited(command, lambda: act(self.context, *arguments, **named))

    def audited(self, command: audit.AuditedCommand, act: Callable[[], T]) -> T:
        """Run `act` on the coordinator thread, and record it as `command`."""
        store = self.fleet.store
        clock = self.fleet.clock

        def run() -> T:
            try:
                with store.accompanied(lambda session: audit.record(session, command, clock())):
                    return act()
            except CommandRefused as error:
                self._write(command, str(error))
                raise
            finally:
                self.fleet.last_check = None

        return self.submit(run)

    def of(self, job: str) -> "ApiContext":
        """The context for another job.

        Raises:
            KeyError: there is no such job.
        """
        return replace(self, context=self.fleet.jobs[job])
