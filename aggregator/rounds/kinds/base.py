"""What the state machine asks of a kind of round, and what it provides for the answers."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from sqlalchemy import ColumnElement, false

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.merge import MergeError
from bitfleet.aggregator.scheduler.tasks import Work
from bitfleet.aggregator.scheduler.view import Due, FleetView, Part, Rejection, Step
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, LeafSum, Model, Round, RoundCode, RoundState, Update
from bitfleet.aggregator.transport.leaves.messages import ModelFile, RoundTerms
from bitfleet.protocol.model.precision import parse_several
from bitfleet.protocol.privacy.masks import Lanes, MaskedSum
from bitfleet.protocol.wire.messages import Manifest, Offer


@dataclass(frozen=True, slots=True)
class Tally:
    """The progress of a round. Devices and updates of leaves count like those here.

    Attributes:
        offered: selected devices; one that was selected twice counts once, and one that has left does not count.
        ready: updates that can be merged; with `buffer`, late ones too.
        open: tasks and leaves that the round waits for.
        gone: devices that went offline. They count for the quorum, but once nobody else is awaited they are not `open`.
        at_work: devices that are still training for an earlier round.
        must_yield: whether the round stops waiting before its time is up, because other work is due.
    """

    offered: int
    ready: int
    open: int
    gone: int
    at_work: int
    open_leaves: int
    time_is_up: bool
    must_yield: bool = False

    @property
    def is_waiting(self) -> bool:
        return bool(self.open) and not (self.time_is_up or self.must_yield)


class Sum(ABC):
    """What a round adds up. `rounds.paths` fill any sum, from updates, from masked updates or from leaves.

    Methods raise MergeError, or BlobError, ModelError or RemoteProtocolError if a file is missing or damaged.

    Attributes:
        parts: those that count.
        classifier_alone: whether any of them trained only the classifier.
    """

    def __init__(self, context: JobContext, current: Round) -> None:
        self.context = context
        self.current = current
        self.read = context.fleet.blobs.get
        self.parts = list[Part]()
        self.classifier_alone = False

    @abstractmethod
    def add(self, update: Part) -> None: ...

    def merge(self, of_leaf: Part) -> None:
        """Add what a leaf's `to_bytes` returned."""
        raise MergeError(f"sum of leaf {of_leaf.leaf}: expected the updates themselves")

    def to_bytes(self) -> bytes:
        raise MergeError("these updates cannot be added up at a leaf")

    def lanes_in(self, device: str, payload: bytes) -> memoryview:
        """Return the masked numbers of a device's update."""
        raise MergeError(f"masked update of {device}, {len(payload)} bytes: expected one without masks")

    def add_unmasked(self, total: MaskedSum, count: int) -> None:
        """Add the total of `count` masked updates."""
        raise MergeError(f"total of {count} masked updates, {total.lanes.values} values: expected single updates")

    def record(self, session: JobSession, current: Round) -> None:  # noqa: B027 (most sums find nothing)
        """Store what adding up has found, such as outliers."""


Collect = Callable[[Sum], None]
"""Fills a sum with everything that the round has collected."""


class Checked(NamedTuple):
    """An update's size without compression, and its norm if it has one.

    If there is something `to_keep`, the kind's `keep` stores that, and the payload is not stored.
    """

    whole_bytes: int
    norm: float = 0.0
    to_keep: bytes = b""


class RoundKind(ABC):
    """A kind of round. It has no state: everything about a round is in its row.

    Attributes:
        sent: what devices send, for the status.
        failure: begins the note on a round whose sum was of no use.
        keeps_sums: whether a device's answer stays in use until its next one, so that late answers count too.
        outlasts: whether devices go on working after the round, and a later one merges their answers.
        is_patient: whether a round goes on past its deadline while a device reports progress.
        is_sampled: whether a few devices stand for all. A leaf then selects only as many as its root asks for.
        carries_over: whether late updates can be merged in the next round.
        trains_classifier: whether devices that can only train the classifier do so.
        uploads_take_turns: whether uploads wait for each other in a queue of their kind.
        has_accuracy: whether an update's accuracy is that of the job's model, and so belongs in a device's history.
        helpers_need: the capability that helpers need to unmask a total.
        total_reveals: whether two unmasked totals together would reveal a device.
    """

    name: ClassVar[RoundCode]
    sent: ClassVar[str]
    failure: ClassVar[str]
    keeps_sums: ClassVar[bool] = False
    outlasts: ClassVar[bool] = False
    is_patient: ClassVar[bool] = False
    is_sampled: ClassVar[bool] = False
    carries_over: ClassVar[bool] = False
    trains_classifier: ClassVar[bool] = False
    uploads_take_turns: ClassVar[bool] = True
    has_accuracy: ClassVar[bool] = False
    helpers_need: ClassVar[str] = ""
    total_reveals: ClassVar[bool] = False

    @abstractmethod
    def settings(self, job: Job) -> frozenset[str]:
        """Return the keys of the job that this kind reads, besides `kinds.SHARED`."""

    # --- opening ---

    def due(self, view: FleetView) -> Iterator[Due]:  # noqa: ARG002
        """Yield what is due, the most urgent first. On a ladder, the planner decides instead."""
        return iter(())

    @abstractmethod
    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:
        """Return the parameters that the devices of all aggregators share."""

    def prepare(self, context: JobContext, current: Round, step: Step) -> None:  # noqa: B027 (most need nothing)
        """Fill in the other columns of a new round. Raises BudgetError."""

    @abstractmethod
    def work_for(self, context: JobContext, current: Round, base: Model, rows: Sequence[Device]) -> dict[Device, Work]:
        """Return each device's work, and store the files that it needs."""

    def deadline(self, job: Job) -> tuple[float, float]:
        """Return the `factor` and `longest_s` of `selection.deadline_s`."""
        return job.deadline_factor, job.deadline_s

    def lanes(self, session: JobSession, job: Job, count: int) -> Lanes | None:  # noqa: ARG002
        """Return the layout of the masked updates of `count` devices, or None if they are not masked."""
        return None

    def why_unable(self, job: Job, device: Device) -> str:  # noqa: ARG002
        """Say why a device's agent cannot take part. Empty if it can."""
        return ""

    def outdated(self, context: JobContext, current: Round) -> str:  # noqa: ARG002
        """Say why an unfinished round cannot continue. Empty if it can."""
        return ""

    # --- collecting ---

    def most_bytes(self, job: Job, offer: Offer) -> int:
        """Return the size of the largest valid update, without its header."""
        return 4 * sum(spec.size for spec in job.network.tensors(*parse_several(offer.precision)))

    @abstractmethod
    def check(self, context: JobContext, offer: Offer, manifest: Manifest, data: bytes) -> Checked:
        """Check an update against its offer. Raises RemoteProtocolError."""

    def keep(self, session: JobSession, context: JobContext, received: Update | LeafSum, data: bytes) -> None:  # noqa: B027
        """Store an accepted update or sum for later rounds, if the kind `keeps_sums`."""

    def offer_again(self, session: JobSession, context: JobContext, device: Device) -> None:  # noqa: B027
        """Resend a device's offers from closed rounds whose answers would still count."""

    def still_counts(self, session: JobSession, job: Job, over: Round) -> bool:  # noqa: ARG002
        """Whether an update for a finished round is of use."""
        return False

    def late(self, job: Job, current: Round) -> ColumnElement[bool]:  # noqa: ARG002
        """SQL condition for the updates of earlier rounds that this one can merge."""
        return false()

    @abstractmethod
    def verdict(self, view: FleetView, current: Round, tally: Tally) -> RoundState | Rejection | None:
        """Return the next state of a round that is collecting, or None to wait."""

    # --- closing ---

    @abstractmethod
    def new_sum(self, context: JobContext, current: Round) -> Sum: ...

    @abstractmethod
    def finish(self, context: JobContext, current: Round, collect: Collect) -> Rejection | None:
        """MERGING → VALIDATING with a candidate. Raises the errors of `Sum`, or NotYet."""

    @abstractmethod
    def commit(self, context: JobContext, current: Round, base: Model) -> Rejection | None:
        """VALIDATING → COMMITTED. Raises BlobError, ModelError or ExportError."""

    def pause_s(self, job: Job, *, was_harmful: bool) -> float:  # noqa: ARG002
        """Return how long the job rests after such a round has failed."""
        return 0.0

    # --- leaf aggregators ---

    def devices_for(self, view: FleetView, base: Model) -> Sequence[Device]:  # noqa: ARG002
        """Select the devices for a round on the ladder. A leaf does so when its root has opened one."""
        return view.ready

    @abstractmethod
    def check_sum(self, context: JobContext, terms: RoundTerms, data: bytes) -> None:
        """Check what a leaf has submitted. Raises RemoteProtocolError."""


class MainKind(RoundKind):
    """The first kind of a strategy. A leaf counts its devices for it, and adopts its root's versions with it."""

    def ready_devices(self, view: FleetView) -> int:
        """Count a leaf's devices for which its root should open such a round."""
        return devices.may_be_available(view.session, view.context.fleet.clock())

    @abstractmethod
    def adopt(self, context: JobContext, current: Round, base: Model, files: Sequence[ModelFile]) -> None:
        """VALIDATING → COMMITTED on a leaf, with the root's version and its `files`. Raises like `commit`."""
