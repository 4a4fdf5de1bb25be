"""Build and parse MQTT topic names. All topics are below `bitfleet/v1/<fleet>`.

    srv/state, srv/round, …/<job>     aggregator → all, retained
    d/<id>/state, d/<id>/birth        device → aggregator, retained
    d/<id>/tele, d/<id>/rsp/<task>    device → aggregator
    d/<id>/offer, d/<id>/rx/<task>    aggregator → device
    up/<shard>/<id>/<task>/m, …/c/<n> device → aggregator: manifest, chunk n
    model/<width>/<digest>/<n>        aggregator → all devices of a width: chunk n of a blob

The upload names a shard instead of using `$share`: shared subscriptions scatter the chunks of one upload over all
workers, and some brokers do not support them.
"""

import re
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from bitfleet.protocol.errors import LocalProtocolError, Malformed
from bitfleet.protocol.wire.envelope import AGGREGATOR
from bitfleet.protocol.wire.messages import MAX_CHUNKS

_SEGMENT = re.compile(r"[a-z0-9-]{1,64}", re.ASCII)
_DIGEST = re.compile(r"[0-9a-f]{64}", re.ASCII)
_NUMBER = re.compile(r"[0-9]{1,5}", re.ASCII)
_RESERVED: Final = frozenset({AGGREGATOR})


def check_name(name: str, what: str) -> str:
    """Validate a device or fleet name and return it.

    Raises:
        LocalProtocolError: it is not `[a-z0-9-]{1,64}`, or is reserved.
    """
    if _SEGMENT.fullmatch(name) is None or name in _RESERVED:
        raise LocalProtocolError(f"{what} {name!r}: expected 1 to 64 of a-z, 0-9 and -, and not {AGGREGATOR!r}")
    return name


class TopicKind(StrEnum):
    """The device-to-aggregator topics, by their last fixed segment."""

    STATE = "state"
    BIRTH = "birth"
    TELEMETRY = "tele"
    RESPONSE = "rsp"
    MANIFEST = "m"
    CHUNK = "c"


@dataclass(frozen=True, slots=True)
class UplinkTopic:
    """A parsed device-to-aggregator topic. `task` and `chunk` are empty and 0 if the topic has none."""

    door: TopicKind
    device: str
    task: str = ""
    chunk: int = 0


@dataclass(frozen=True, slots=True)
class Topics:
    """The topics of one fleet.

    Raises:
        LocalProtocolError: the fleet's name is not a legal segment.
    """

    fleet: str

    def __post_init__(self) -> None:
        check_name(self.fleet, "fleet")

    @property
    def root(self) -> str:
        return f"bitfleet/v1/{self.fleet}"

    @property
    def server_state(self) -> str:
        """The topic of the retained `ServerState`."""
        return f"{self.root}/srv/state"

    def round_state(self, job: str = "") -> str:
        """The topic of a job's retained `RoundState`. `job` is empty for the main job."""
        return f"{self.root}/srv/round/{check_name(job, 'job')}" if job else f"{self.root}/srv/round"

    def device(self, device: str, leaf: str) -> str:
        """`d/<id>/<leaf>`, for state, birth, tele and offer."""
        return f"{self.root}/d/{device}/{leaf}"

    def response(self, device: str, task: str) -> str:
        """The topic on which a device responds to a task or request."""
        return f"{self.root}/d/{device}/rsp/{task}"

    def receipt(self, device: str, task: str) -> str:
        """The topic for `Need` and `Receipt`."""
        return f"{self.root}/d/{device}/rx/{task}"

    def manifest(self, shard: str, device: str, task: str) -> str:
        return f"{self.root}/up/{shard}/{device}/{task}/m"

    def chunk(self, shard: str, device: str, task: str, number: int) -> str:
        return f"{self.root}/up/{shard}/{device}/{task}/c/{number}"

    def model(self, precision: str, digest: bytes, number: int) -> str:
        """The topic of one chunk of a blob that is broadcast to all devices training at `precision`."""
        return f"{self._width(precision)}/{digest.hex()}/{number}"

    def models(self, precision: str) -> str:
        """The topic filter for broadcasts to devices training at `precision`."""
        return f"{self._width(precision)}/+/+"

    def _width(self, precision: str) -> str:
        return f"{self.root}/model/{precision.lower().replace('+', '-')}"

    def parse_model(self, topic: str) -> tuple[bytes, int] | None:
        """Return the digest and chunk number of a `model` topic, or None for any other topic.

        Raises:
            Malformed: the digest or number is invalid.
        """
        if not topic.startswith(f"{self.root}/model/"):
            return None
        match topic.removeprefix(f"{self.root}/model/").split("/"):
            case [_, digest, number] if _DIGEST.fullmatch(digest) and _NUMBER.fullmatch(number):
                return bytes.fromhex(digest), _numbered(int(number))
        raise Malformed(f"topic {topic[:120]!r}: expected model/<width>/<digest>/<n>")

    def subscriptions_of_device(self, device: str) -> tuple[str, ...]:
        rounds = (self.round_state(), f"{self.root}/srv/round/+")
        return (self.server_state, *rounds, self.device(device, "offer"), f"{self.root}/d/{device}/rx/+")

    def subscriptions_of_aggregator(self, shard: str) -> tuple[str, ...]:
        leaves = ("state", "birth", "tele", "rsp/+")
        return (*(f"{self.root}/d/+/{leaf}" for leaf in leaves), f"{self.root}/up/{shard}/#")

    def parse_upward(self, topic: str) -> UplinkTopic:
        """Parse a device-to-aggregator topic.

        Raises:
            Malformed: devices do not publish to this topic.
        """
        parts = topic.removeprefix(f"{self.root}/").split("/")
        match parts if topic.startswith(f"{self.root}/") else []:
            case ["d", device, "state" | "birth" | "tele" as leaf]:
                return UplinkTopic(TopicKind(leaf), _named(device))
            case ["d", device, "rsp", task]:
                return UplinkTopic(TopicKind.RESPONSE, _named(device), _named(task))
            case ["up", _, device, task, "m"]:
                return UplinkTopic(TopicKind.MANIFEST, _named(device), _named(task))
            case ["up", _, device, task, "c", number] if _NUMBER.fullmatch(number):
                return UplinkTopic(TopicKind.CHUNK, _named(device), _named(task), _numbered(int(number)))
        raise Malformed(f"topic {topic[:120]!r}: not one a device publishes to")


def _named(segment: str) -> str:
    if _SEGMENT.fullmatch(segment) is None or segment in _RESERVED:
        raise Malformed(f"topic segment {segment[:64]!r}: expected 1 to 64 of a-z, 0-9 and -")
    return segment


def _numbered(number: int) -> int:
    if number >= MAX_CHUNKS:
        raise Malformed(f"chunk {number}: expected below {MAX_CHUNKS}")
    return number


# --- Rights ---
# The topics that a device may use. Every broker's access list is generated from this table.
#
# The aggregator has full access below its fleet's root. Anything not listed here is denied to all other clients.


class Act(StrEnum):
    """What a device does with a topic."""

    PUBLISH = "publish"
    SUBSCRIBE = "subscribe"


@dataclass(frozen=True, slots=True)
class Right:
    """One entry of the access list.

    Attributes:
        act: what is allowed.
        levels: the topic levels below the fleet's root; `ID` stands for the device's own name, `ANY` for one level.
    """

    act: Act
    levels: tuple[str, ...]

    def filter(self, root: str, own: str) -> str:
        """Build the topic filter. `own` is the device's name, or the broker's placeholder for it."""
        return "/".join((root, *(own if level == ID else level for level in self.levels)))


ID: Final = "<id>"
ANY: Final = "+"

DEVICE_RIGHTS: Final = (
    Right(Act.SUBSCRIBE, ("srv", "state")),
    Right(Act.SUBSCRIBE, ("srv", "round")),
    Right(Act.SUBSCRIBE, ("srv", "round", ANY)),
    Right(Act.PUBLISH, ("d", ID, "state")),
    Right(Act.PUBLISH, ("d", ID, "birth")),
    Right(Act.PUBLISH, ("d", ID, "tele")),
    Right(Act.PUBLISH, ("d", ID, "rsp", ANY)),
    Right(Act.SUBSCRIBE, ("d", ID, "offer")),
    Right(Act.SUBSCRIBE, ("d", ID, "rx", ANY)),
    Right(Act.PUBLISH, ("up", ANY, ID, ANY, "m")),
    Right(Act.PUBLISH, ("up", ANY, ID, ANY, "c", ANY)),
    Right(Act.SUBSCRIBE, ("model", ANY, ANY, ANY)),
)
