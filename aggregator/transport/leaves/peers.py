"""The seam between an aggregator and the others of its fleet.

Rounds, planning and screens read `FleetContext.peers`, and get empty answers if there are no leaves.
"""

import base64
import binascii
import json
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, ClassVar, Final, Literal

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.planner.pins import Arrival
from bitfleet.aggregator.planner.waits import Wait
from bitfleet.aggregator.roles import GIVEN, Actor, Role
from bitfleet.aggregator.transport.leaves.messages import LeafJob, LeafLadder, LeafReport
from bitfleet.protocol.classifier.gain import Gain
from bitfleet.protocol.errors import Forged
from bitfleet.protocol.wire.messages import Status
from bitfleet.protocol.wire.signing import SIGNATURE_BYTES, SigningKey, VerifyKey

AWAY_S: Final = 30.0
"""A leaf that has not reported for this long is offline, and rounds do not wait for it."""


class NoLeaf(AggregatorError):
    """No leaf aggregator can accept the device at the moment."""


@dataclass(frozen=True, slots=True)
class Leaf:
    """A leaf aggregator as the root sees it."""

    name: str
    seen_s: float
    report: LeafReport

    @property
    def is_there(self) -> bool:
        return self.seen_s < AWAY_S


class Peers:
    """The other aggregators of a fleet. This class has none, `Leaves` is a root's view, and `RootClient` a leaf's.

    Attributes:
        is_alone: whether this aggregator knows all devices, and may change the fleet's jobs and network by itself.
        expects_sums: whether leaves may add to its rounds.
        evaluates_versions: whether the results of all devices arrive here. A leaf copies its root's figures.
        scheduler: replaces the scheduler of each job's strategy.
        title: names this aggregator among the others; empty unless it is a leaf.
        complaint: why the others cannot be reached; empty if they can.
    """

    is_alone: ClassVar[bool] = True
    expects_sums: ClassVar[bool] = False
    evaluates_versions: ClassVar[bool] = True
    scheduler: ClassVar[Literal["root"] | None] = None

    def __init__(self) -> None:
        self.title = ""
        self.complaint = ""
        self._known = dict[str, Leaf]()

    def start(self) -> None:
        """Start the threads that talk to the others."""

    def stop(self) -> None:
        """End those threads."""

    # --- the leaves, and their results ---

    def all(self) -> list[Leaf]:
        """Every leaf that has ever reported, by name."""
        return [leaf for _, leaf in sorted(self._known.items())]

    def get(self, name: str) -> Leaf | None:
        return self._known.get(name)

    def is_there(self, name: str) -> bool:
        """Return whether rounds should wait for a leaf."""
        return name in self._known and self._known[name].is_there

    def is_stalled(self, name: str, job: str) -> bool:
        """Whether a leaf has lost the devices that it needs for a round of the job."""
        leaf = self._known.get(name)
        return leaf is not None and job in leaf.report.jobs and leaf.report.jobs[job].stalled

    def with_devices(self, job: str) -> dict[str, int]:
        """The leaves that can take part in a round of the job, and how many devices each has for it."""
        return {name: found.devices for name, found in self._online(job).items() if found.devices}

    def ladders(self, job: str, *, online: bool = True) -> dict[str, LeafLadder]:
        """Return each leaf's part in the ladder, by default only of those that are online."""
        leaves = (leaf for leaf in self.all() if job in leaf.report.jobs and (leaf.is_there or not online))
        return {leaf.name: found for leaf in leaves if (found := leaf.report.jobs[job].ladder) is not None}

    def online_devices(self, job: str) -> dict[str, int]:
        """How many of the job's devices are online at each leaf that is online."""
        reports = self._online(job)
        return {name: found.summary.get("states", {}).get(Status.ONLINE, 0) for name, found in reports.items()}

    def precisions(self, job: str) -> set[str]:
        """Return the precisions that the leaves' devices run."""
        return {precision for each in self._of(job) for precision in each.precisions}

    def classes(self, job: str) -> list[dict[str, Any]]:
        """Return the class names that the leaves' devices propose."""
        return [proposal for each in self._of(job) for proposal in each.classes]

    def gains(self, job: str) -> list[Gain]:
        return [found for each in self._of(job) for found in each.gains]

    def arrivals(self, job: str) -> list[Arrival]:
        """Return the counts of the leaves' pinned devices."""
        return [found for each in self._of(job) for found in each.arrivals]

    def judged(self, job: str) -> list[dict[str, Any]]:
        """Return the evaluations of models by the leaves' devices."""
        return [found for each in self._of(job) for found in each.judged]

    def has_other_trainers(self, job: str, rung: str) -> bool:
        """Whether devices elsewhere can fine-tune a rung without keeping its rounds waiting."""
        return any(each.trainers.get(rung) and rung not in each.last_resort for each in self.ladders(job).values())

    @property
    def unchecked_labels(self) -> str:
        """Say which mistakes in labels go unnoticed because other aggregators hold the sums."""
        if not self._known:
            return ""
        return "The labels of each leaf aggregator are compared as a whole, so a mistake on one device may be missed."

    def _online(self, job: str) -> dict[str, LeafJob]:
        return {leaf.name: leaf.report.jobs[job] for leaf in self.all() if leaf.is_there and job in leaf.report.jobs}

    def _of(self, job: str) -> list[LeafJob]:
        return [leaf.report.jobs[job] for leaf in self.all() if job in leaf.report.jobs]

    # --- devices and users ---

    @property
    def take_devices(self) -> bool:
        """Whether new devices join a leaf."""
        return bool(self._known)

    def in_order_for(self, device: str) -> list[Leaf]:
        """Return all leaves in order of preference for a device, which joins the first one that is online.

        Rendezvous hashing sends it to the same leaf as long as the set of online leaves does not change.
        """
        return sorted(
            self._known.values(), key=lambda each: sha256(f"{each.name}/{device}".encode()).digest(), reverse=True
        )

    def invite(self, device: str, secret: str, group: str) -> tuple[str, str]:  # noqa: ARG002
        """Choose a leaf for a device, and return the leaf's URL and a join token with this secret.

        Raises:
            NoLeaf: no leaf is online, or the chosen one does not respond in time.
        """
        raise NoLeaf("no leaf aggregator is available; try again")

    def forget(self, name: str) -> None:
        """Remove a leaf from the list. It reappears if it reports again."""
        self._known = {other: leaf for other, leaf in self._known.items() if other != name}

    def vouches_for(self, actor: Actor) -> bool:  # noqa: ARG002
        """Return whether the root recently forwarded a request from this user with this role."""
        return False

    # --- the root, and its versions ---

    def refuse_at_leaf(self, why: str) -> None:
        """Raise CommandRefused if a command is the root's to run."""

    def wait_for_root(self, rung: str) -> Wait | None:  # noqa: ARG002
        """Return a rung's reason to wait, if the root decides on its work."""
        return None

    def files_of_root(self, job: str) -> set[str]:  # noqa: ARG002
        """Return the digests of the files that the root has published for a job."""
        return set()

    def fetch_again(self, job: str) -> bool:  # noqa: ARG002
        """Download those files again. Return False if there is no root to get them from."""
        return False


# --- signed passes, with which a root authenticates the user requests that it forwards to a leaf ---
# A pass is valid for one method and path on one leaf, for 30 seconds by the database server's clock. The root publishes
# its public key in the exchange, and a leaf pins the first key that it finds there.

HEADER: Final = "x-bitfleet-pass"
PASS_VALID_S: Final = 30.0
_PURPOSE: Final = "bitfleet/1 pass"


class PassRefused(Exception):
    """The pass is invalid. The message says why."""


@dataclass(frozen=True, slots=True)
class PassedRequest:
    """The request that a pass is valid for. `target` is the path and query string, exactly as sent."""

    leaf: str
    method: str
    target: str


def write_pass(key: SigningKey, actor: Actor, request: PassedRequest, now: float) -> str:
    """Sign a pass, to be sent in the header `HEADER`."""
    claims = json.dumps({"name": actor.name, "role": actor.role, "at": now}).encode()
    return base64.urlsafe_b64encode(key.sign(_signed(claims, request)) + claims).decode()


def read_pass(text: str, key: VerifyKey, request: PassedRequest, now: float) -> Actor:
    """Return the user of a pass; raise PassRefused if it is forged, expired or meant for another request."""
    try:
        data = base64.urlsafe_b64decode(text)
        key.verify(data[:SIGNATURE_BYTES], _signed(data[SIGNATURE_BYTES:], request))
    except (binascii.Error, ValueError, Forged) as error:
        raise PassRefused("the pass was not signed by this leaf's root aggregator for this request") from error
    claims: Mapping[str, str] = json.loads(data[SIGNATURE_BYTES:])
    age_s = now - float(claims["at"])
    if abs(age_s) > PASS_VALID_S:
        raise PassRefused(f"the pass was written {age_s:.0f} s ago, and is valid for {PASS_VALID_S:.0f} s")
    role = Role(claims["role"])
    if role not in GIVEN:
        raise PassRefused(f"the pass is for role {role}")
    return Actor(claims["name"], role)


def _signed(claims: bytes, request: PassedRequest) -> bytes:
    return json.dumps([_PURPOSE, request.leaf, request.method, request.target, claims.decode()]).encode()
