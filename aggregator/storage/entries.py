"""Typed access to the key-value table. Every kind of entry but the totals in `history` and the fleet id is listed here.

The prefixes and encodings are stored, so they must not change.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from pydantic import TypeAdapter
from sqlalchemy import Select, bindparam, delete, select

from bitfleet.aggregator.planner.flips import Decision
from bitfleet.aggregator.planner.pins import Pin
from bitfleet.aggregator.planner.records import Acceptances, Objection
from bitfleet.aggregator.planner.site_tests import Evidence
from bitfleet.aggregator.storage.queries import as_dict, once_per_reading
from bitfleet.aggregator.storage.store import ONLY_READS, JobSession
from bitfleet.aggregator.storage.tables import KeyValue

T = TypeVar("T")
JsonObject = dict[str, Any]
_FEW_OWNERS: Final = 100
"""A transaction has about this many messages. More owners mean work on the whole fleet."""
_VALUE: Final = select(KeyValue.value).where(KeyValue.name == bindparam("name"))


@dataclass(frozen=True)
class Entry(Generic[T]):
    """A kind of entry. Its key is the prefix followed by an `owner`, which is the session's job unless it is given."""

    prefix: str
    decode: Callable[[str], T] = json.loads
    encode: Callable[[T], str] = json.dumps

    def get(self, session: JobSession, owner: str | None = None) -> T | None:
        text = _read_text(session, self._key(session, owner))
        return None if text is None else self.decode(text)

    def look_up(self, session: JobSession, owner: str) -> T | None:
        """Like `get`, for entries that no longer change in this session. After a few owners, all are read at once."""
        asked = session.info.setdefault(self.prefix, set())
        asked.add(owner)
        return self.get(session, owner) if len(asked) <= _FEW_OWNERS else session.once(self.by_owner).get(owner)

    def put(self, session: JobSession, value: T, owner: str | None = None) -> None:
        session.merge(KeyValue(name=self._key(session, owner), value=self.encode(value).encode()))

    def delete(self, session: JobSession, owner: str | None = None) -> None:
        session.execute(delete(KeyValue).where(KeyValue.name == self._key(session, owner)))

    def by_owner(self, session: JobSession) -> dict[str, T]:
        values = _values_with(session, self.prefix)
        return {key.removeprefix(self.prefix): self.decode(value.decode()) for key, value in values.items()}

    def _key(self, session: JobSession, owner: str | None) -> str:
        owner = session.job if owner is None else owner
        return f"{self.prefix}{owner}"


@once_per_reading
def _read_text(session: JobSession, key: str) -> str | None:
    if ONLY_READS in session.info:
        value = session.read(_VALUE, {"name": key}).scalar()
        return None if value is None else str(value.decode())
    row = session.get(KeyValue, key)
    return None if row is None else row.value.decode()


@as_dict
def _values_with(prefix: str) -> Select[str, bytes]:
    return select(KeyValue.name, KeyValue.value).where(KeyValue.name.startswith(prefix))


def _validated(prefix: str, adapter: TypeAdapter[T]) -> Entry[T]:
    return Entry(prefix, adapter.validate_json, lambda value: adapter.dump_json(value).decode())


@dataclass(frozen=True, slots=True)
class NextNetwork:
    """The pretrained network that a job is moving to.

    Attributes:
        digest, backbone: its stored weights, and their key.
        origin, credit: they become the job's `ORIGIN` and `CREDIT`.
        old_architecture, old_precisions: what the job runs with until then.
    """

    architecture: str
    digest: str
    backbone: str
    origin: str | None
    credit: dict[str, str]
    old_architecture: str
    old_precisions: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Withdrawal:
    """A model that was withdrawn because its pictures were deleted (`aggregator.scheduler.ladder.forgetting`).

    Attributes:
        version: the version without classes that has replaced it.
        until: when its fine-tuning is erased.
        labels: the length of the class list then. Lower labels are of classes that it may have known.
        kept: the version of each rung that had a fine-tuned backbone.
    """

    version: int
    until: float
    labels: int
    kept: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class StoredStart:
    """A `StartClassifier` on one rung, with float32 rows in Base64. `origin` is the key of the job's first backbone."""

    origin: str
    rung: str
    rows: dict[int, str]
    pictures: dict[int, int]
    facts: dict[str, str]


@dataclass(frozen=True, slots=True)
class StartTraining:
    """The fine-tuning that a job's start file has had, and the `rungs` of the first `backbone` that it counts for."""

    backbone: str
    rungs: tuple[str, ...]
    pictures: int
    classes: int


@dataclass(frozen=True, slots=True)
class PendingChange:
    """A change to many devices (`aggregator.api.control.bulk`), and the devices that it has yet to reach.

    Attributes:
        audit_id: its entry in the audit log; 0 if that is unknown.
        error, failed_at, failures: why its last turn has failed, since when, and how often in a row.
    """

    change: JsonObject
    devices: list[str]
    audit_id: int = 0
    error: str = ""
    failed_at: float = 0.0
    failures: int = 0


# --- of the fleet ---

FLEET: Final = ""
"""The owner of the entries that exist only once."""
WRITE_CHECKED_AT: Final = Entry[float]("checked_at")
SIGN_IN: Final = Entry[JsonObject]("session ")
"""By the digest of its cookie."""
TRAINING_BUDGET_J: Final = Entry[float]("training-budget/", float, repr)
"""By device: the daily limit that an operator has set."""
DEVICE_FORGOTTEN_AT: Final = Entry[float]("device-forgotten/")
"""By device: when it was last forgotten."""
PENDING_CHANGE: Final = _validated("pending-change", TypeAdapter(PendingChange))
STOPPED_CHANGES: Final = _validated("stopped-changes", TypeAdapter(list[PendingChange]))
"""Those that could not be completed. Each is a problem until it is cancelled or repeated."""

# --- of a job ---

DEFAULTS: Final = Entry[JsonObject]("defaults:")
"""Those that it began with. A leaf stores all settings here."""
LAST_SETTINGS: Final = Entry[dict[str, str]]("settings:")
ADDED_GROUPS: Final = Entry[Sequence[str]]("groups:")
"""Only a job that an operator has added has this entry."""
UNCONVERTED: Final = Entry[bool]("unconverted:")
"""Set by a migration, until `aggregator.health.maintenance.conversion` has read the job's files."""
CLASS_LIST: Final = Entry[JsonObject]("classes:")
FOLD_ORDERS: Final = Entry[list[str]]("fold-orders:")
ORIGIN: Final = Entry[str]("start:", str, str)
"""Identifies its pretrained weights: a name on the hub, or their SHA-256."""
CREDIT: Final = Entry[dict[str, str]]("pretrained:")
START_RUNG: Final = Entry[str]("start-rung:", str, str)
"""The lower rung that its start file was, if the top rung computes other features from the same weights."""
START_TRAINING: Final = _validated("start-training:", TypeAdapter(StartTraining))
START_CLASSIFIERS: Final = _validated("start-classifiers:", TypeAdapter(dict[str, StoredStart]))
"""The classifier of its start file, by the key of each backbone that it fits."""
NEXT_NETWORK: Final = _validated("next-network:", TypeAdapter(NextNetwork))
PAST_MOVES: Final = Entry[list[tuple[int, dict[str, str]]]]("moves:")
"""The first version after each change of network, oldest first, with the `CREDIT` that applied until then."""
CHOSEN_UP_TO: Final = Entry[str]("chosen-up-to:", str, str)
"""While rungs are chosen again in turns: the last device that has its rung. Empty before the first."""
PINS: Final = _validated("pins:", TypeAdapter(dict[str, Pin]))
"""By group; the job's own is under `aggregator.planner.pins.JOB`. A leaf has a copy of its root's."""
REQUESTED_RUNGS: Final = Entry[dict[str, bool]]("requested-rungs:")
REQUESTED_ONCE: Final = Entry[dict[str, bool]]("requested-once:")
"""By rung: whether it is to be fine-tuned."""
UNLISTED_RUNGS: Final = Entry[dict[str, str]]("unlisted-rungs:")
"""By rung that was requested although `precisions` lacks it: the job's architecture at that time."""
FLIP_DECISIONS: Final = _validated("turns:", TypeAdapter(list[Decision]))
THRESHOLDS: Final = Entry[dict[str, float]]("thresholds:")
"""The setting of that name, if it has any."""
SUMS_DELETED_AT: Final = Entry[float]("sums-deleted:")
"""When all sums of one of its devices were last deleted."""
FORGOTTEN_VERSIONS: Final = _validated("forgotten:", TypeAdapter(dict[int, int]))
FORGOTTEN_AT_ROOT: Final = _validated("forgotten-at-root:", TypeAdapter(dict[int, int]))
FORGOTTEN_AT_LEAVES: Final = _validated("forgotten-at-leaves:", TypeAdapter(dict[str, dict[int, int]]))
"""The spans of `aggregator.models.forgotten`: its own, a copy of its root's, and those that each leaf has reported."""
WITHDRAWALS: Final = _validated("withdrawals:", TypeAdapter(list[Withdrawal]))
REFERENCE_SCORES: Final = Entry[dict[str, JsonObject]]("reference-scores:")
"""By rung: the scores of its last pretrained version that all devices have measured."""
LEFT_OUT: Final = Entry[dict[str, dict[str, str]]]("left-out:")
"""By rung and device: why its budget kept it out of the last fine-tuning round."""
OBJECTIONS: Final = _validated("objections:", TypeAdapter(dict[str, list[Objection]]))
"""By backbone."""
ACCEPTED_LABELS: Final = _validated("accepted-labels:", TypeAdapter(Acceptances))
BASELINE_VERSION: Final = Entry[int]("baseline:")
JUDGED_ON: Final = _validated("judged-on:", TypeAdapter(dict[str, Evidence]))
"""What the fine-tuning of each rung was last judged on."""
BASELINE_HELD_BACK: Final = Entry[str]("held-back:", str, str)
"""What devices have held back for the accuracies since that version: days, objects, or nothing."""
PUT_OFF_AT_LEAF: Final = Entry[int]("put-off-at-leaf:")
"""The last round in which a leaf's device lacked the energy."""
