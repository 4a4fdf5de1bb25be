"""The agent's durable state: one small file that is replaced atomically.

Layout: the SHA-256 of the rest in hex, a newline, then JSON. A damaged journal is renamed and replaced. The device's
key and membership are in separate files (`edge.connection.membership`), so they survive such damage.

Boot and session numbers must always increase, or the aggregator treats messages as replays. Each is at least the
current Unix time. A device cannot keep starting or connecting more than once a second, so the clock is ahead of every
earlier number, even if the journal is lost or restored from an old copy.
"""

import json
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from enum import StrEnum
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, Self

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.storage.files import set_aside
from bitfleet.protocol.costs.picture_price import BookedPrice
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.stored import from_stored
from bitfleet.protocol.wire.envelope import Seen, Stamp
from bitfleet.protocol.wire.messages import Backend, Cost, FrameCost, Offer, StageResult, Status
from bitfleet.protocol.wire.schema import from_map, to_map

# --- The agent's states, and the legal transitions between them ---
#
#     UNPROVISIONED → JOINING → PENDING → IDLE
#     IDLE → DOWNLOADING → TRAINING → ENCODING → UPLOADING → AWAIT_RECEIPT → IDLE
#     IDLE → UPDATING → IDLE
#     IDLE → JOINING, when a member is to join another fleet
#
# A restart always continues in IDLE and finds its work in the journal and the outbox.


class Lifecycle(StrEnum):
    """The state of an agent, sent in telemetry by value."""

    UNPROVISIONED = "unprovisioned"
    JOINING = "joining"
    PENDING = "pending"
    IDLE = "idle"
    DOWNLOADING = "downloading"
    TRAINING = "training"
    ENCODING = "encoding"
    UPLOADING = "uploading"
    AWAIT_RECEIPT = "await-receipt"
    SLEEPING = "sleeping"
    THROTTLED = "throttled"
    SAFE_MODE = "safe-mode"
    UPDATING = "updating"
    REVOKED = "revoked"


_L = Lifecycle

MOVES: Final[Mapping[Lifecycle, frozenset[Lifecycle]]] = {
    _L.UNPROVISIONED: frozenset({_L.JOINING}),
    # A rejected device returns to its previous state.
    _L.JOINING: frozenset({_L.PENDING, _L.IDLE, _L.UNPROVISIONED, _L.REVOKED}),
    _L.PENDING: frozenset({_L.JOINING, _L.IDLE}),
    _L.IDLE: frozenset(
        {_L.DOWNLOADING, _L.UPLOADING, _L.SLEEPING, _L.THROTTLED, _L.SAFE_MODE, _L.UPDATING, _L.REVOKED, _L.JOINING}
    ),
    # Installing a model goes DOWNLOADING → IDLE. A failed task is declined and also ends in IDLE.
    _L.DOWNLOADING: frozenset({_L.TRAINING, _L.IDLE, _L.REVOKED}),
    _L.TRAINING: frozenset({_L.ENCODING, _L.IDLE, _L.REVOKED}),
    _L.ENCODING: frozenset({_L.UPLOADING, _L.IDLE, _L.REVOKED}),
    _L.UPLOADING: frozenset({_L.AWAIT_RECEIPT, _L.IDLE, _L.REVOKED}),
    # Chunks are missing: AWAIT_RECEIPT → UPLOADING.
    _L.AWAIT_RECEIPT: frozenset({_L.UPLOADING, _L.IDLE, _L.REVOKED}),
    _L.SLEEPING: frozenset({_L.IDLE, _L.REVOKED}),
    _L.THROTTLED: frozenset({_L.IDLE, _L.REVOKED}),
    # An agent update may fix the crashes.
    _L.SAFE_MODE: frozenset({_L.IDLE, _L.UPDATING, _L.REVOKED}),
    _L.UPDATING: frozenset({_L.IDLE, _L.REVOKED}),
    _L.REVOKED: frozenset({_L.JOINING}),
}

MEMBER: Final = frozenset(Lifecycle) - {_L.UNPROVISIONED, _L.JOINING, _L.PENDING, _L.REVOKED}
"""States of a device that belongs to a fleet; after a restart each continues in IDLE."""

GATED: Final[Mapping[Lifecycle, Status]] = {
    _L.SLEEPING: Status.SLEEPING,
    _L.THROTTLED: Status.THROTTLED,
    _L.SAFE_MODE: Status.SAFE_MODE,
}
"""States in which no task is accepted, and the status sent to the aggregator; in all others a device is online."""


class IllegalMove(Exception):
    """A bug: the transition is not in `MOVES`."""


def check_move(old: Lifecycle, new: Lifecycle) -> None:
    """Raise IllegalMove unless the table has `old` → `new`."""
    if new not in MOVES[old]:
        raise IllegalMove(f"lifecycle {old} → {new}: expected one of {sorted(MOVES[old])}")


# --- The journal ---


class JournalError(Exception):
    """The journal cannot be read."""


@dataclass(frozen=True, slots=True)
class Task:
    """An accepted offer, and when it arrived by the wall clock, which matters only after a restart."""

    offer: Offer
    arrived_at: float

    def left_s(self, now: float) -> float:
        """Return the seconds until the deadline, or the full time if the clock was set back."""
        return self.offer.deadline_s - max(0.0, now - self.arrived_at)


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The evaluation of the installed model on the device's pictures (BF-133).

    Attributes:
        model: the SHA-256 of the model file in hex.
        held_out: the SHA-256 of the held-out classifiers, whose size is `held_out_bytes`.
        answers: the confusion counts (`protocol.wire.testing.Answers`); None until evaluated, empty if that failed.
        personal: the value of the `personal` setting during the evaluation.
    """

    model: str
    held_out: str
    held_out_bytes: int
    answers: tuple[tuple[int, int, int], ...] | None = None
    personal: bool = False


@dataclass(frozen=True, slots=True)
class Record:
    """The journal's content.

    Attributes:
        boot: increases with every start; part of every stamp.
        session: increases with every connection; sent in the will, state and birth.
        task: the accepted offer, until its update is in the outbox.
        training: the same for training in the background (BF-190).
        seen: the replay guard, which holds the aggregator's newest stamp per message type.
        server_boot: the newest boot number in a `ServerState`. Older ones come from stale wills.
        costs: the latency and energy of each precision that has run on this device.
        timed_on, timed_at: the machine and the Unix time of the last timing; empty and 0 for an earlier release.
        readings: what reading one of its pictures took at several sides, when their state was `read_source`.
        backends: as in `Birth`. `backend` is that of the last `ModelOffer`.
        judgement: the evaluation of the latest model; None if the aggregator did not request one.
        fleet_pictures, held_back, groups, stages: belong to `judgement`, as in `ModelOffer` and `Birth`.
        score, validation_accuracy: likewise, in hex; `scored_source` identifies the pictures of that time.
        architecture: the network of the last offer, if any. It determines the input shape of pictures.
        precision: the precision of the last offer, whose broadcasts the device subscribes to.
        done: the last task with a receipt. A late offer for it is ignored.
        sent_bytes: the total since the device joined, like `received_bytes`.
        samples: the number of training pictures at the last count.
        source: their state at that time, in hex (`datasets.source.LabelledPictures.state`); empty if there are none.
        levels: their scale of brightness, as in `Birth`; None until it has been measured.
        folder: identifies the folder in which pictures were last found, to tell an emptied one from a missing share.
        shares: the same for each of its folders that is a link or a mount point, by name.
        own_classes: the local class names; empty if the labels are only numbers, None before the first count.
        vanished_classes: those that it had, and whose folders still have pictures that are no longer learned.
        classes: the fleet's classes in order; empty until the aggregator names them.
        question: what the user has to decide before the aggregator can name them.
        starts: the Unix times of recent short-lived starts, in the machine's boot with the ID `machine_boot`.
        member: the membership that this state belongs to (`Membership.identity`), if any.
        aggregator: the URL at which the device joined, using the token with `token_digest`.
        leaf: if set, the URL to use instead, because the device was sent to a leaf or the aggregator has moved.
        labels_held_back: that of the installed model's offer.
        training_budget, sent_j_per_mb, received_j_per_mb: those of the last `ModelOffer`.
        labelled_in: the first version that can have the device's newest labels.
        test_source: as in `Birth`.
        common_test: belongs to `score`, packed and in hex. It is of the test pictures `scored_tests`.
        file_test: likewise, for the file and pictures that `tested_for` identifies.
    """

    lifecycle: Lifecycle = Lifecycle.UNPROVISIONED
    boot: int = 0
    session: int = 0
    task: Task | None = None
    seen: Seen = field(default_factory=dict)
    server_boot: int = 0
    costs: tuple[Cost, ...] = ()
    judgement: Evaluation | None = None
    architecture: str = ""
    precision: str = ""
    done: str = ""
    sent_bytes: int = 0
    received_bytes: int = 0
    samples: int = 0
    source: str = ""
    own_classes: tuple[str, ...] | None = None
    classes: tuple[str, ...] = ()
    question: str = ""
    starts: tuple[float, ...] = ()
    member: str = ""
    aggregator: str = ""
    token_digest: str = ""
    leaf: str = ""
    fleet_pictures: int = 0
    held_back: str = ""
    groups: int = 0
    folder: str = ""
    backends: tuple[Backend, ...] = ()
    backend: str = ""
    training: Task | None = None
    shares: Mapping[str, str] = field(default_factory=dict)
    machine_boot: str = ""
    training_budget: str = ""
    sent_j_per_mb: float = 0.0
    received_j_per_mb: float = 0.0
    labelled_in: int = 0
    stages: tuple[StageResult, ...] = ()
    score: str = ""
    validation_accuracy: float = 0.0
    scored_source: str = ""
    labels_held_back: bool = False
    vanished_classes: tuple[str, ...] = ()
    timed_on: str = ""
    timed_at: float = 0.0
    readings: tuple[FrameCost, ...] = ()
    read_source: str = ""
    booked_price: BookedPrice = field(default_factory=BookedPrice)
    levels: str | None = None
    test_source: str = ""
    common_test: str = ""
    scored_tests: str = ""
    file_test: str = ""
    tested_for: str = ""

    def home(self, aggregator: str) -> str:
        """Return the URL that the device actually uses if its settings name this aggregator."""
        return self.leaf if self.leaf and aggregator == self.aggregator else aggregator


Listener = Callable[[Lifecycle], None]


class Journal:
    """The record in memory and on disk. One thread changes the lifecycle, and `on_state` is called each time.

    Changes that a restart does not need are kept in memory until the next write, because SD cards take tens of
    milliseconds per write and wear out.
    """

    def __init__(
        self,
        path: Path,
        record: Record,
        on_state: Listener = lambda _: None,
        now: Callable[[], float] = time.time,
    ) -> None:
        self.path = path
        self.record = record
        self._on_state = on_state
        self._now = now
        self._lock = threading.Lock()  # the link counts sessions and stamps from its own thread

    @classmethod
    def open(
        cls, path: Path, *, on_state: Listener = lambda _: None, now: Callable[[], float] = time.time
    ) -> tuple[Self, str]:
        """Open the journal with a new boot number. Also returns a message if the file was damaged.

        A member resumes in IDLE, whatever it was doing.
        """
        record, note = _read_or_begin(path, int(now()))
        resumed = Lifecycle.IDLE if record.lifecycle in MEMBER else record.lifecycle
        journal = cls(path, record, on_state, now)
        journal.change(boot=journal.above(record.boot), lifecycle=resumed)
        return journal, note

    def change(self, **values: Any) -> None:
        """Replace fields of the record and write it to disk, including changes made with `note`.

        An OSError leaves the record unchanged.
        """
        with self._lock:
            record = replace(self.record, **values)
            write_atomic(self.path, dump(record))
            self.record = record

    def note(self, **values: Any) -> None:
        """Replace fields in memory only. Stamps must use `change`, or a message could be replayed after a kill."""
        with self._lock:
            self.record = replace(self.record, **values)

    def next_session(self) -> int:
        """The number of a new connection."""
        self.change(session=self.above(self.record.session))
        return self.record.session

    def above(self, number: int) -> int:
        """The next boot or session number after `number`."""
        return max(number + 1, int(self._now()))

    def start_over(self, lifecycle: Lifecycle, member: str = "") -> None:
        """Forget everything that belongs to a fleet; boot and session numbers continue."""
        record = self.record
        fresh = Record(lifecycle, record.boot, record.session, starts=record.starts, member=member)
        self.change(**{item.name: getattr(fresh, item.name) for item in fields(fresh)})

    def move(self, new: Lifecycle, **values: Any) -> None:
        """Change the lifecycle state and other fields in one write. Raises like `change`.

        The write is skipped if nothing else changes and a restart would resume in IDLE from either state.
        """
        old = self.record.lifecycle
        check_move(old, new)
        write = self.note if {old, new} <= MEMBER and not values else self.change
        write(lifecycle=new, **values)
        self._on_state(new)


def read_record(path: Path) -> Record:
    """Read the record from outside the agent. Returns an empty record if the file is missing or damaged."""
    try:
        return load(path.read_bytes())
    except (OSError, JournalError):
        return Record()


def _read_or_begin(path: Path, now_s: int) -> tuple[Record, str]:
    fresh = Record(boot=now_s, session=now_s)
    if not path.exists():
        return fresh, ""
    try:
        return load(path.read_bytes()), ""
    except JournalError as error:
        aside = set_aside(path)
        return fresh, f"journal {path}: {error}; kept as {aside.name}, starting a new one"


def dump(record: Record) -> bytes:
    plain = {item.name: getattr(record, item.name) for item in fields(record)} | {
        "task": _task_as_json(record.task),
        "training": _task_as_json(record.training),
        "seen": {str(number): [stamp.boot, stamp.sequence] for number, stamp in record.seen.items()},
        "costs": [_as_json(to_map(cost)) for cost in record.costs],
        "backends": [_as_json(to_map(each)) for each in record.backends],
        "booked_price": asdict(record.booked_price),
        "readings": [asdict(each) for each in record.readings],
        "stages": [asdict(each) for each in record.stages],
        "judgement": None if record.judgement is None else asdict(record.judgement),
    }
    body = json.dumps(plain, sort_keys=True).encode()
    return sha256(body).hexdigest().encode() + b"\n" + body


def load(data: bytes) -> Record:
    """The record in `data`. Raises JournalError if it is damaged, or written by an incompatible version."""
    digest, _, body = data.partition(b"\n")
    if sha256(body).hexdigest().encode() != digest:
        raise JournalError(f"{len(data)} bytes whose checksum does not match; expected the file as it was written")
    plain = json.loads(body)
    known = {item.name for item in fields(Record)}
    try:
        return Record(**{name: _revive(name, value) for name, value in plain.items() if name in known})
    except (ProtocolError, KeyError, TypeError, ValueError) as error:
        raise JournalError(f"written by another version: {error}") from error


def _revive(name: str, value: Any) -> Any:
    match name:
        case "lifecycle":
            return Lifecycle(value)
        case "task" | "training":
            return None if value is None else Task(from_map(Offer, _from_json(value["offer"])), value["arrived_at"])
        case "seen":
            return {int(number): Stamp(*stamp) for number, stamp in value.items()}
        case "costs" | "backends":
            return tuple(from_map(Cost if name == "costs" else Backend, _from_json(each)) for each in value)
        case "booked_price":
            value = from_stored(BookedPrice, value)
        case "stages" | "readings":
            value = tuple(from_stored(StageResult if name == "stages" else FrameCost, each) for each in value)
        case "judgement" if value is not None:
            answers = value["answers"]
            value = from_stored(Evaluation, value, answers=None if answers is None else tuple(map(tuple, answers)))
        case "starts" | "classes" | "own_classes" | "vanished_classes":
            return None if value is None else tuple(value)
    return value


def _task_as_json(task: Task | None) -> dict[str, Any] | None:
    return None if task is None else {"offer": _as_json(to_map(task.offer)), "arrived_at": task.arrived_at}


def _as_json(value: Any) -> Any:
    """Convert a message's map to JSON values: bytes become {"hex": …} and keys become strings."""
    match value:
        case bytes():
            return {"hex": value.hex()}
        case dict():
            return {str(key): _as_json(item) for key, item in value.items()}
        case list():
            return [_as_json(item) for item in value]
        case _:
            return value


def _from_json(value: Any) -> Any:
    match value:
        case {"hex": str(digits)}:
            return bytes.fromhex(digits)
        case dict():
            return {int(key): _from_json(item) for key, item in value.items()}
        case list():
            return [_from_json(item) for item in value]
        case _:
            return value
