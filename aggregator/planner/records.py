"""Typed, read-only views of a device's JSON columns.

The columns hold dictionaries, in which any field may be missing. A view uses such a dictionary without
copying it, and a field that was not stored has its default. `aggregator.storage.columns` names
the same fields for SQL.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from types import MappingProxyType
from typing import Any, Final, Never, Self, dataclass_transform

from bitfleet.protocol.classifier.conflicts import Cause
from bitfleet.protocol.costs.limits import ENERGY
from bitfleet.protocol.costs.picture_price import reading_mj_at
from bitfleet.protocol.stored import from_stored
from bitfleet.protocol.wire.messages import Backend, Birth, Cost, EnergySource, Fault, FrameCost, StageResult, Telemetry
from bitfleet.protocol.wire.spending import BudgetUse, Spending
from bitfleet.protocol.wire.tasks import SAVING_ENERGY
from bitfleet.protocol.wire.testing import Answers, CommonTest, FileTest

Json = dict[str, Any]
_EMPTY: Final[Mapping[str, Any]] = MappingProxyType({})


class NeverReportedError(LookupError):
    """A device has joined, but has not sent a birth message yet."""


@dataclass_transform(kw_only_default=True, frozen_default=True)
class Record:
    """A dictionary whose keys are read as attributes. It stores only the fields that it is given."""

    def __init__(self, **fields: object) -> None:
        for name, value in fields.items():
            object.__setattr__(self, name, value)

    @classmethod
    def view(cls, stored: Json) -> Self:
        """Wrap a column's value, or the same dictionary in an answer of the API."""
        record = cls.__new__(cls)
        object.__setattr__(record, "__dict__", stored)
        return record

    @property
    def stored(self) -> Json:
        return self.__dict__

    def __or__(self, changes: Self) -> Self:
        """Return a copy with the fields that `changes` stores."""
        return self.view(self.stored | changes.stored)

    def __setattr__(self, name: str, value: Never) -> None:
        # SQLAlchemy would not notice a change inside the dictionary.
        raise AttributeError(f"{type(self).__name__} is read-only; assign a new one to the device")

    def __repr__(self) -> str:
        return f"{type(self).__name__}.view({self.stored!r})"


class _Nested:
    """A field that is stored as a list of dictionaries."""

    def __init__(self, read: Callable[[Json], object]) -> None:
        self._read = read

    def __set_name__(self, owner: type[Record], name: str) -> None:
        self._name = name

    def __get__(self, record: Record | None, owner: type[Record]) -> list[object]:
        stored = () if record is None else record.stored.get(self._name, ())
        return [self._read(each) for each in stored]

    def __set__(self, record: Record, values: Iterable[Any]) -> None:
        record.stored[self._name] = [each.stored if isinstance(each, Record) else asdict(each) for each in values]


def _list_of(read: Callable[[Json], object]) -> Any:
    return _Nested(read)


def read_answers(stored: Json) -> Answers:
    return from_stored(Answers, stored)


def _file_test(stored: Json) -> FileTest:
    return from_stored(FileTest, stored, answers=tuple(map(read_answers, stored["answers"])))


def read_common_test(stored: Mapping[str, Any]) -> CommonTest:
    return from_stored(CommonTest, stored, labels=tuple(stored["labels"]))


def read_stage(stored: Json) -> StageResult:
    return from_stored(StageResult, stored)


def read_fault(stored: Json) -> Fault:
    return from_stored(Fault, stored)


def _cost(stored: Json) -> Cost:
    return from_stored(Cost, stored, source=EnergySource(stored["source"]))


def _frame_cost(stored: Json) -> FrameCost:
    return from_stored(FrameCost, stored)


def _backend(stored: Json) -> Backend:
    return from_stored(Backend, stored, source=EnergySource(stored["source"]))


_IRRELEVANT_TO_CHOICE: Final = frozenset(
    {
        "session",
        "model_digest",
        "is_pinned",
        "most_per_day",
        "offered_budget",
        "offered_training_budget",
        "lacks_energy",
        "version",
        "build",
        "agent",
        "failed_agent",
        "failed_attempt",
        "failure",
        "classes",
        "class_source",
        "sends_log",
        "faults",
        "source",
        "levels",
        "rated",
        "answers",
        "held_back",
        "groups",
        "stages",
        "score",
        "validation_accuracy",
        "test_source",
        "file_test",
        "common_test",
    }
)


class DeviceInfo(Record):
    """A device's last `Birth`, which describes the fields. Digests and keys are in hex."""

    session: int = 0
    version: str = ""
    processor: str = ""
    cores: int = 0
    memory_bytes: int = 0
    trains: bool = False
    codecs: Sequence[str] = ()
    precisions: Sequence[str] = ()
    meters: Sequence[str] = ()
    samples: int = 0
    budget_j_per_day: float = 0.0
    inferences_per_day: int = 0
    model_digest: str = ""
    costs: Sequence[Cost] = _list_of(_cost)
    packet_bytes: int = 0
    max_latency_ms: float = 0.0
    build: str = ""
    agent: str = ""
    failed_agent: str = ""
    failed_attempt: int = 0
    failure: str = ""
    trains_classifier: bool = False
    training_budget_j_per_day: float = 0.0
    classes: Sequence[str] = ()
    class_source: str = ""
    kernels: str = ""
    sends_log: bool = False
    faults: Sequence[Fault] = _list_of(read_fault)
    helper_key: str = ""
    helper_signature: str = ""
    helper_least: int = 0
    source: str = ""
    rated: str = ""
    answers: Sequence[Answers] = _list_of(read_answers)
    camera: str = ""
    most_per_day: int = 0
    held_back: str = ""
    groups: int = 0
    backends: Sequence[Backend] = _list_of(_backend)
    sync_s: float = 0.0
    budget_share: float = 1.0
    backend: str = ""
    budget: str = ""
    offered_budget: str = ""
    offered_training_budget: str = ""
    lacks_energy: bool = False
    frame_mj: float = 0.0
    frame_costs: Sequence[FrameCost] = _list_of(_frame_cost)
    metered_mb_per_month: float = 0.0
    idle_w: float = 0.0
    stages: Sequence[StageResult] = _list_of(read_stage)
    score: str = ""
    validation_accuracy: float = 0.0
    levels: str = ""
    installations: tuple[()] = ()
    """Never stored here, since they have a table of their own."""
    is_pinned: bool = False
    test_source: str = ""
    file_test: Sequence[FileTest] = _list_of(_file_test)
    common_test: Sequence[CommonTest] = _list_of(read_common_test)

    @classmethod
    def of(cls, birth: Birth) -> Self:
        fields = asdict(birth)
        del fields["installations"]
        return cls.view({name: value.hex() if isinstance(value, bytes) else value for name, value in fields.items()})

    def frame_mj_at(self, side: int) -> float:
        """Return what a picture would take besides the network, at a rung whose input is `side` pixels wide."""
        costs = self.frame_costs
        return reading_mj_at(costs, side) if costs else self.frame_mj

    @property
    def inputs_to_choice(self) -> Json:
        """The fields that affect the choice of precision, with lists for tuples, as the database returns them."""
        relevant = ((name, value) for name, value in self.stored.items() if name not in _IRRELEVANT_TO_CHOICE)
        return {name: list(value) if isinstance(value, tuple) else value for name, value in relevant}


class DeviceReport(Record):
    """A device's last `Telemetry`, which describes most fields, and what the aggregator derived from it.

    Attributes:
        error: the last error, even if later messages had none. It began at `error_at`.
        clock_ahead_s: how far the device's clock is ahead; 0 if it has none.
        moved_at: when its task last made progress.
        has_put_off: whether it has declined work for lack of energy since its last telemetry or birth message.
        account: the last totals of its account, even if later messages had none. They arrived at `account_at`.
        account_since: from when the history has its account; 0 for an agent without one.
        pictures_per_day, idle_j_per_day, overhead_j_per_day: from its account if it has a budget; 0 if unknown.
        waiting_j_per_day: that of `use`, without its noise.
        recent: its account since the budget was set, for up to a day. It ends at `recent_until`, on `recent_rung`.
        day_confidence: the mean over its answers of about the last day, since its own labels last changed.
        day_answers: their number, of which older ones count less.
    """

    lifecycle: str = ""
    task: str = ""
    progress: float = 0.0
    sent_bytes: int = 0
    received_bytes: int = 0
    model_version: int = 0
    latency_p50_ms: float = 0.0
    note: str = ""
    error: str = ""
    error_age_s: float = 0.0
    unlabelled: int = 0
    account: Mapping[str, float] = _EMPTY
    has_battery: bool = False
    charge_percent: int = 0
    is_charging: bool = False
    budget_use: Mapping[str, Any] = _EMPTY
    recent_pictures: int = 0
    recent_unknown: int = 0
    answered: int = 0
    confidence: float = 0.0
    day_answers: float = 0.0
    day_confidence: float = 0.0
    received_at: float = 0.0
    error_at: float = 0.0
    clock_ahead_s: float = 0.0
    moved_at: float = 0.0
    has_put_off: bool = False
    account_at: float = 0.0
    account_since: float = 0.0
    pictures_per_day: int = 0
    idle_j_per_day: float = 0.0
    overhead_j_per_day: float = 0.0
    waiting_j_per_day: float = 0.0
    recent: Mapping[str, float] = _EMPTY
    recent_until: Mapping[str, float] = _EMPTY
    recent_rung: str = ""

    @classmethod
    def of(cls, telemetry: Telemetry) -> Self:
        return cls.view(asdict(telemetry))

    @property
    def is_received(self) -> bool:
        """Whether the device has sent any telemetry."""
        return "lifecycle" in self.stored

    @property
    def totals(self) -> Spending:
        return from_stored(Spending, self.account)

    @property
    def recent_spending(self) -> Spending:
        return from_stored(Spending, self.recent)

    @property
    def use(self) -> BudgetUse:
        return from_stored(BudgetUse, self.budget_use)

    @property
    def is_saving_energy(self) -> bool:
        """Whether it has paused its training for that."""
        return self.note.startswith(SAVING_ENERGY)

    @property
    def has_account(self) -> bool:
        """Whether its last telemetry had an account."""
        return bool(self.account_at) and self.account_at == self.received_at


class Alternative(Record):
    """What one precision would cost a device. A field that is None is unknown.

    Attributes:
        energy_mj: for one inference; `source` says how it is known.
        reading_mj: what a picture takes besides that.
        j_per_day: for the network and any planned rounds, which are only parts of the day.
        download_bytes: on a metered link, the forecast for a month.
        accuracy_source: `rated` if `accuracy` was measured, or `prior`.
        exceeds: the names of the limits that it breaks.
        objection: why no device may run it; `is_pending` if that is expected to change.
        is_doubtful: whether it may well stay barred, so that no advice rests on it.
        lost_points: how far its accuracy is below the best rung's, if that is a large loss.
    """

    precision: str = ""
    energy_mj: float = 0.0
    source: str = ""
    reading_mj: float | None = None
    j_per_day: float = 0.0
    latency_ms: float | None = None
    memory_bytes: int | None = None
    download_bytes: int | None = None
    accuracy: float | None = None
    accuracy_source: str = ""
    exceeds: Sequence[str] = ()
    objection: str = ""
    is_pending: bool = False
    is_doubtful: bool = False
    lost_points: int = 0


class Saving(Record):
    """The factors by which a rung's pixels and bits lower the energy, and by which its file is smaller."""

    precision: str = ""
    against: str = ""
    by_pixels: float = 1.0
    by_bits: float = 1.0
    of_file: float = 1.0
    source: str = ""


class TrainingPlan(Record):
    """A recipe and a number of epochs, with their daily cost at the chosen precision."""

    recipe: str = ""
    epochs: int = 0
    payload_bytes: int = 0
    uplink_j: float = 0.0
    training_j: float = 0.0
    learning: float = 0.0


class DeviceChoice(Record):
    """What was chosen for a device besides its precision, and on what basis.

    Attributes:
        why: the fields of a `Reason`.
        feasible: whether it stays within its `limits`. `smallest_j_per_day` is the least budget that works.
        limit_j: what its whole day may take. `limits` has what the other parts leave of that for the network.
        budget: the one that it was chosen for. The precisions that it has `outgrown` have exceeded that budget.
        has_large_loss: whether a larger budget would give it a far more accurate rung.
        uses: its share of each of the fleet's limits.
        history_mj: the measured energy of an inference that is believed, by precision. `doubts` explains the others.
        needs: the precisions that it could run.
        barred: the rungs that it may not run.
        wants: the rungs that it runs or waits for, separated by spaces.
        waits_since: from when it has kept its rung only because the next one is being prepared.
        is_untimed: whether its rung under a pin is a guess, and is chosen again once it has timed a model.
        pinned_to: the version of the pin under which its rung was chosen.
        backends: the backend for each precision; `backend` is that of the chosen one.
        most_per_day: how many pictures its camera can afford; 0 for all. It limits agents without `keeps-budget`.
        program, fleet: the solver's result and the fleet's limits, if devices were decided together.
    """

    why: Mapping[str, Any] = _EMPTY
    feasible: bool = True
    limits: Mapping[str, float] | None = None
    limit_j: float | None = None
    smallest_j_per_day: float | None = None
    budget: str = ""
    outgrown: Sequence[str] = ()
    has_large_loss: bool = False
    inferences_per_day: int = 0
    recipe: str = ""
    epochs: int = 0
    uses: Mapping[str, float] = _EMPTY
    history_mj: Mapping[str, Any] = _EMPTY
    training_source: str = ""
    doubts: Sequence[str] = ()
    needs: Sequence[Alternative] = _list_of(Alternative.view)
    barred: Sequence[Alternative] = _list_of(Alternative.view)
    wants: str = ""
    waits_since: float = 0.0
    is_untimed: bool = False
    pinned_to: int | None = None
    savings: Sequence[Saving] = _list_of(Saving.view)
    ways: Sequence[TrainingPlan] = _list_of(TrainingPlan.view)
    backends: Mapping[str, str] = _EMPTY
    backend: str = ""
    most_per_day: int = 0
    program: Mapping[str, Any] = _EMPTY
    fleet: Mapping[str, float | None] = _EMPTY

    @property
    def is_made(self) -> bool:
        return bool(self.stored)

    @property
    def code(self) -> str:
        """That of its reason; empty if that is unknown."""
        return str(self.why.get("code", ""))

    @property
    def is_on_ladder(self) -> bool:
        """Whether the choice was among rungs, whose accuracy devices measure."""
        return "barred" in self.stored

    @property
    def alternatives(self) -> list[Alternative]:
        """What the device could run, followed by the rungs that it may not run."""
        return [*self.needs, *self.barred]

    @property
    def next_rung(self) -> Alternative | None:
        """The rung that it `wants`, and that fits but may not be run. One that is being prepared comes first."""
        barred = {each.precision: each for each in self.barred if not each.exceeds}
        wanted = [barred[name] for name in self.wants.split() if name in barred]
        return min(wanted, key=lambda each: not each.is_pending, default=None)

    def awaited(self, precision: str) -> Alternative | None:
        """Return the `next_rung` if it is being prepared, and `precision` exceeds a limit."""
        chosen = self.alternative(precision)
        rung = self.next_rung
        return rung if chosen is not None and chosen.exceeds and rung is not None and rung.is_pending else None

    def closer_rung(self, precision: str) -> str:
        """Name the rung that is being prepared because nothing fits, and that comes closer than `precision`."""
        chosen = self.alternative(precision)
        if chosen is None or not chosen.exceeds or self.awaited(precision):
            return ""
        pending = {each.precision for each in self.barred if each.is_pending}
        return next((name for name in self.wants.split() if name in pending), "")

    def is_over_budget(self, precision: str) -> bool:
        need = self.alternative(precision)
        return need is not None and ENERGY in need.exceeds

    def alternative(self, precision: str) -> Alternative | None:
        return next((each for each in self.alternatives if each.precision == precision), None)


# --- what the fleet objects to in the labels of a device or a leaf, and what the owner has accepted ---


@dataclass(frozen=True, slots=True)
class Objection:
    """A conflict of one sender's labels. Unless it `is_held_back`, they are learned nevertheless.

    Attributes:
        sender: a device, or `reasons.LEAF` and the name of a leaf aggregator.
        opponent: the only other sender, in a fleet of two.
    """

    sender: str
    cause: Cause
    labels: tuple[int, ...]
    is_held_back: bool
    since: float
    opponent: str = ""


@dataclass(frozen=True, slots=True)
class Acceptances:
    """The classes of each sender that are learned in spite of a conflict. `count` grows with each acceptance."""

    count: int = 0
    labels: Mapping[str, tuple[int, ...]] = field(default_factory=dict)

    def covers(self, objection: Objection) -> bool:
        """Accepting one of two devices that disagree also ends the warning about the other."""
        senders = [objection.sender] if objection.is_held_back else [objection.sender, objection.opponent]
        return any(set(objection.labels) <= set(self.labels.get(sender, ())) for sender in senders)
