"""A snapshot of the fleet's state, in which the health rules look for problems."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from bitfleet.aggregator.planner.waits import Wait
from bitfleet.aggregator.problems import Exclusion
from bitfleet.aggregator.storage.tables import FINISHED
from bitfleet.protocol.model.rungs import RungNamer
from bitfleet.protocol.wire.messages import Fault, Status

CLOCK_OFF_S: Final = 300.0
"""The tolerated clock offset. Telemetry arrives seconds late; certificates and quiet hours tolerate a few minutes."""


@dataclass(frozen=True, slots=True)
class GroupFacts:
    """A job's devices that are all offline, or all run the same agent version. There may be thousands.

    Attributes:
        connected: whether they have ever connected.
        since: the earliest time at which one was last seen, or joined if they never connected.
        sleeps: whether they left on a schedule, and are overdue.
    """

    names: tuple[str, ...]
    job: str
    is_offline: bool = True
    connected: bool = True
    quarantined: bool = False
    version: str = ""
    since: float = 0.0
    has_cameras: bool = False
    sleeps: bool = False


@dataclass(frozen=True, slots=True)
class DeviceFacts:
    """A device that may have a problem which `GroupFacts` does not cover.

    Attributes:
        retry_at: it asked not to get offers until this time.
        note: the agent's latest note for the operator.
        error: its latest error, which occurred at `error_at`.
        faults: its configuration faults.
        one_class: whether its pictures are of one class only.
        clock_ahead_s: below 0 if its clock is behind.
        reason: why it runs its precision, and `feasible` whether that is within its limits.
        version: its agent version.
        declined: why it is declining offers, if it is: a `DeclineReason`, a colon and details.
        delivered_at: when its last update was accepted; 0 if none was, or nothing failed since.
        refused: why its last updates were rejected, if they all were.
        certificate_until: when its certificate expires, if that is soon.
        rests_until: when its training budget allows it to train again; 0 if it already does.
        contradicts: whether its labels contradict those of the other devices.
        exceeds: its own limits that its precision exceeds.
        awaits: the rung that it is going to get, if that is not ready yet.
        only_skips_tuning: whether `retry_at` applies to fine-tuning alone.
        lacks_network: whether its agent does not know its job's network.
        has_fixed_rung: whether it exceeds its limits because an operator has fixed its rung.
        is_pinned: the same for a pin.
    """

    name: str
    job: str
    status: str = Status.ONLINE
    quarantined: str = ""
    quarantined_at: float = 0.0
    quarantined_until: float = 0.0
    retry_at: float = 0.0
    note: str = ""
    error: str = ""
    error_at: float = 0.0
    faults: Sequence[Fault] = ()
    one_class: bool = False
    clock_ahead_s: float | None = 0.0
    reason: str = ""
    feasible: bool | None = True
    training_budget_j_per_day: float | None = 0.0
    samples: int | None = 1
    version: str = ""
    declined: str = ""
    delivered_at: float = 0.0
    refused: str = ""
    certificate_until: float = 0.0
    rests_until: float = 0.0
    contradicts: bool = False
    exceeds: Sequence[str] = ()
    awaits: str = ""
    only_skips_tuning: bool = False
    lacks_network: bool = False
    has_fixed_rung: bool = False
    is_pinned: bool = False


@dataclass(frozen=True, slots=True)
class RoundFacts:
    """A job's newest round. `due_at` is the extended deadline of its first attempt."""

    number: int
    state: str
    opened_at: float
    due_at: float
    accepted: int = 0
    needed: int = 0


@dataclass(frozen=True, slots=True)
class LeafFacts:
    """A leaf aggregator of this root; `members` is its number of devices."""

    name: str
    members: int
    is_there: bool
    seen_at: float


@dataclass(frozen=True, slots=True)
class JobFacts:
    """The state of one job.

    Attributes:
        members: how many devices it has.
        at_leaves: how many devices of leaf aggregators are ready for a round; None if there are no leaves.
        refused_sums: the leaves whose recent sums were rejected, each with the reason.
        paused_because: empty if it was paused by an operator (`paused_by`).
        question: what the operator must decide about class names before it can start, if anything.
        helpers: the secure aggregation helpers that its round is waiting for, each with the reason.
        classes_grow: whether classes are added automatically.
        unable: the devices that cannot take part, and why; set only until there is a model.
        sums_are_free: whether it learns labels from devices that have no energy for training.
        needs_answer: whether its `question` takes a decision, and not just more pictures.
    """

    name: str
    members: int
    min_devices: int
    round: RoundFacts | None = None
    has_ended: bool = False
    paused: bool = False
    paused_because: str = ""
    question: str = ""
    helpers: Mapping[str, str] = field(default_factory=dict)
    at_leaves: int | None = None
    refused_sums: Mapping[str, str] = field(default_factory=dict)
    classes_grow: bool = False
    unable: Mapping[str, Exclusion] = field(default_factory=dict)
    paused_at: float = 0.0
    paused_by: str = ""
    is_off_hours: bool = False
    waits: tuple[Wait, ...] = ()
    sums_are_free: bool = False
    needs_answer: bool = False
    named: RungNamer = str

    @property
    def is_running(self) -> bool:
        return self.round is not None and self.round.state not in FINISHED

    @property
    def due_round(self) -> int:
        """The number of the running round, or else of the next one."""
        return (self.round.number if self.round else 0) + (not self.is_running)


@dataclass(frozen=True, slots=True)
class FleetFacts:
    """The input of `find`.

    Attributes:
        is_leaf: whether this aggregator takes part in the rounds of a root.
        exchange: why root and leaves cannot communicate; empty if they can.
        applicants: devices that wait for approval, and since when.
        disk: what is wrong with the disk, if anything.
        rollouts: agent versions whose rollout has stopped, and why.
        version: the aggregator's version.
        without_clock: connected devices that have not reported their time yet; counted only if a clock is wrong.
        is_settling: whether devices may still be reconnecting after a restart.
        rival: why another aggregator seems to use this fleet's name; empty if none does.
        asleep: the job of each device that is offline as announced. They count as online, as last reported.
        over_budget: the devices that `overspending` reports.
    """

    now: float
    devices: tuple[DeviceFacts, ...] = ()
    groups: tuple[GroupFacts, ...] = ()
    jobs: tuple[JobFacts, ...] = ()
    applicants: Mapping[str, float] = field(default_factory=dict)
    disk: str = ""
    rollouts: Mapping[str, str] = field(default_factory=dict)
    version: str = ""
    leaves: tuple[LeafFacts, ...] = ()
    is_leaf: bool = False
    exchange: str = ""
    without_clock: int = 0
    is_settling: bool = False
    broker_is_down: bool = False
    rival: str = ""
    has_kernels: bool = True
    asleep: Mapping[str, str] = field(default_factory=dict)
    over_budget: frozenset[str] = frozenset()
