"""What rounds share with the code that plans them: a view of the fleet, the round to open, and its results."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice
from typing import Any, TypeVar, TypeVarTuple

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job, usable_recipe
from bitfleet.aggregator.merge import MAX_UPDATES
from bitfleet.aggregator.models import classes
from bitfleet.aggregator.planner import selection
from bitfleet.aggregator.planner.accuracy import Drop
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.rungs.reasons import FLEET_UPLINK
from bitfleet.aggregator.planner.runs import Run
from bitfleet.aggregator.planner.selection import REMEMBERED, History
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler import tasks
from bitfleet.aggregator.scheduler.tasks import trains_everything
from bitfleet.aggregator.storage import stored_devices
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_rounds import IS_ROUND_OF_UPDATE
from bitfleet.aggregator.storage.tables import Device, Model, Round, RoundCode, Task, TaskState, Update

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


@dataclass
class FleetView:
    """The fleet as round `number` finds it. Each fact is read when a kind first needs it."""

    session: JobSession
    context: JobContext
    number: int
    find_ready: Callable[[Sequence[Device] | None], list[Device]]
    """Returns those of some devices, or of all, that are eligible."""
    why_excluded: Callable[[Device], str]
    """Says why a device is not eligible. Empty if it is."""
    _answers: dict[Hashable, Any] = field(default_factory=dict, init=False)

    def once(self, question: Callable[["FleetView", *Ts], T], *arguments: *Ts) -> T:
        """Ask a costly question only once, although both the planner and the round need the answer."""
        key = question, arguments
        if key not in self._answers:
            self._answers[key] = question(self, *arguments)
        answer: T = self._answers[key]
        return answer

    @cached_property
    def ready(self) -> list[Device]:
        """The eligible devices, including those still training for an earlier round."""
        return self.find_ready(None)

    def first(self, most: int, names: Iterable[str] | None = None) -> list[Device]:
        """Like `ready`, but load no more than it takes to find `most`, among `names` if those are given."""
        found = list[Device]()
        left = iter(sorted(self.names_there if names is None else names))
        while len(found) < most and (some := list(islice(left, min(most, devices.PORTION)))):
            found += self.find_ready(devices.members(self.session, Device.id.in_(some)))
        return found[:most]

    @cached_property
    def names_there(self) -> set[str]:
        """The online devices that have pictures. This is cheaper to find than `ready`."""
        return devices.names_there(self.session, self.context.fleet.clock(), with_pictures=True)

    def names_that_can(self, capability: str) -> set[str]:
        """Return those of `names_there` that list something among their codecs."""
        return self.names_there & stored_devices.capable_members(self.session, capability)

    @cached_property
    def histories(self) -> dict[str, selection.History]:
        return read_histories(self.session, self.number)

    @cached_property
    def leaves(self) -> dict[str, int]:
        """The leaves that have ready devices for the job's main kind of round, with their number of devices."""
        ready = self.context.fleet.peers.with_devices(self.context.name)
        question = classes.standing(self.session, self.context) if ready else ""
        return {} if question and isinstance(question, str) else ready

    def select(self, ready: Sequence[Device]) -> list[Device]:
        """Select as many of these devices as the job wants in a round."""
        return select_among(self.session, self.context, self.number, ready, self.histories)


@dataclass(frozen=True, slots=True)
class Step:
    """A round to open: its kind, the version that it starts from, its devices and its leaves.

    It may go on with a `paused` round of training, or only merge that round's updates. A round of sums that
    `is_turning` brings no labels, only flipped copies or probes. `left_out` is as in a fine-tuning `Team`.
    """

    kind: RoundCode
    model: Model
    devices: Sequence[Device]
    leaves: Mapping[str, int] = field(default_factory=dict)
    rung: str = TOP_RUNG
    paused: Round | None = None
    only_merges: bool = False
    is_turning: bool = False
    left_out: Mapping[str, str] | None = None
    run: Run = field(default_factory=Run)

    @property
    def at_leaves(self) -> int:
        return sum(self.leaves.values())


Due = Step | Callable[[], None]
"""A round, or work that needs no devices."""


@dataclass(frozen=True, slots=True)
class Rejection:
    """Why a round ends without a version. `harm` is the fall that this prevents; `back_to`, a version to restore."""

    note: str
    harm: Drop | None = None
    back_to: int | None = None
    ending: Ending = Ending.FAILED


@dataclass(frozen=True, slots=True)
class Part:
    """An accepted update, or the sum of a `leaf`. `samples` is its weight, which is reduced if it is late."""

    digest: str
    samples: int
    device: str = ""
    leaf: str = ""
    task: str = ""
    precision: str = ""
    norm: float = 0.0
    doubt: str = ""
    received_at: float = 0.0
    classifier_alone: bool = False
    checked_at: float = 0.0
    flips: bytes = b""
    is_substitute: bool = False
    """Whether these are earlier feature sums of a sender whose newest are held back."""
    steps: int = 0
    """The steps that a task of fine-tuning was offered."""


def read_histories(session: JobSession, before: int) -> dict[str, History]:
    """Return each device's history in the rounds before `before`."""
    since = Task.round.between(before - REMEMBERED, before)  # with one bound, SQLite would rather scan by device
    asked = defaultdict[str, int](int)
    answered = defaultdict[str, int](int)
    decided = Task.state.in_({TaskState.ACCEPTED, TaskState.REFUSED, TaskState.MISSED})
    counts = select(Task.device, Task.state, func.count()).where(since, decided).group_by(Task.device, Task.state)
    for device, state, count in session.execute(counts):
        asked[device] += count
        answered[device] += count if state is TaskState.ACCEPTED else 0
    part_s = defaultdict[str, list[float]](list)
    took = select(Update.device, Update.received_at - Round.opened_at).join(Round, IS_ROUND_OF_UPDATE)
    for device, seconds in session.execute(
        took.where(Update.accepted, Update.round >= before - REMEMBERED).order_by(Update.round.desc())
    ):
        part_s[device].append(seconds)
    return {device: History(answered[device], asked[device], tuple(part_s[device])) for device in asked}


def select_among(
    session: JobSession,
    context: JobContext,
    number: int,
    ready: Sequence[Device],
    known: Mapping[str, History],
    served: int = 0,
) -> list[Device]:
    """Select from the ready devices, for a round that already has updates from `served` others."""
    job = context.job
    draw = {device.id: tasks.seed_of(job, number, device.id) for device in ready}
    uplink = _read_uplink(session, job, number, ready) if job.fleet_uplink_bytes else None
    return selection.select_devices(job, ready, known, draw, MAX_UPDATES, served, uplink)


def _read_uplink(session: JobSession, job: Job, number: int, ready: Sequence[Device]) -> selection.Uplink:
    recent = select(Task.recipe, func.max(Update.payload_bytes)).join(Update, Update.task == Task.id)
    recent = recent.where(Update.accepted, Update.round >= number - REMEMBERED)
    measured: dict[str, int] = dict(session.execute(recent.group_by(Task.recipe)).all())
    sent = session.scalar(select(func.sum(Update.payload_bytes)).where(Update.round == number, Update.accepted)) or 0

    def update_bytes(device: Device) -> float:
        whole = trains_everything(job, device)
        own = usable_recipe(job.recipe_for(number, device.choice.recipe), device.info.codecs)
        recipe = own if whole else tasks.CLASSIFIER_RECIPE
        return measured.get(recipe) or float(device.choice.uses.get(FLEET_UPLINK, 0))

    return selection.Uplink(job.fleet_uplink_bytes - int(sent), {device.id: update_bytes(device) for device in ready})
