"""Select a round's devices from the eligible ones: those that took part least, and a few more than needed.

K. Bonawitz et al., "Towards Federated Learning at Scale: System Design", MLSys 2019, arXiv 1902.01046, select more
devices than they need, since some drop out. Here the surplus depends on past dropouts: each device is weighted by the
fraction of recent offers that it answered, and devices are added until the weights reach the target.

Devices with the fewest recent updates go first, and the seed breaks ties. No device is left out forever, and an
unreliable one gets a lower weight but no fewer offers.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from statistics import median_high
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator.allocation.wording import FLEET_UPLINK
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.merge import MAX_UPDATES
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.settings.plugin_settings import usable_recipe
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Round, Task, TaskState, Update
from bitfleet.aggregator.tasks import classifier_only, planning, trains_everything

REMEMBERED: Final = 20
"""The length of a device's history in rounds: long enough to be fair, and short enough to forget failures."""
MOST: Final = 2.0
"""A round selects at most this multiple of the wanted number of devices."""
SHORTEST_S: Final = 10.0
"""The minimum deadline, since a broker restart can take this long."""


@dataclass(frozen=True, slots=True)
class History:
    """A device's participation in recent rounds.

    Attributes:
        answered: offers with an accepted update.
        asked: offers with any outcome.
        part_s: seconds from the opening of a round to the device's update, newest first.
    """

    answered: int = 0
    asked: int = 0
    part_s: tuple[float, ...] = ()

    @property
    def reliability(self) -> float:
        """The fraction of offers that the device answers, with a prior of half an answered offer."""
        return (self.answered + 0.5) / (self.asked + 0.5) if self.asked else 1.0


NEW: Final = History()


def histories(session: JobSession, before: int) -> dict[str, History]:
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
    took = select(Update.device, Update.received_at - Round.opened_at).join(
        Round, (Round.job == Update.job) & (Round.number == Update.round)
    )
    for device, seconds in session.execute(
        took.where(Update.accepted, Update.round >= before - REMEMBERED).order_by(Update.round.desc())
    ):
        part_s[device].append(seconds)
    return {device: History(answered[device], asked[device], tuple(part_s[device])) for device in asked}


def among(
    session: JobSession,
    context: JobContext,
    number: int,
    ready: Sequence[Device],
    known: Mapping[str, History],
    served: int = 0,
) -> list[Device]:
    """Select from the ready devices, for a round that already has updates from `served` others."""
    job = context.job
    draw = {device.id: planning.seed_of(job, number, device.id) for device in ready}
    wanted = job.per_round and max(1, job.per_round - served)
    most = MAX_UPDATES - served
    if job.fleet_uplink_bytes:
        fitting = _within_uplink(session, job, number, _in_turn(ready, known, draw))
        most = min(most, max(fitting, job.least - served, 1))
    return choose(ready, wanted, known, draw, most)


def _within_uplink(session: JobSession, job: Job, number: int, turns: Sequence[Device]) -> int:
    """Count how many of these devices, in order, fit within what is left of `fleet_uplink_bytes`."""
    recent = select(Task.recipe, func.max(Update.payload_bytes)).join(Update, Update.task == Task.id)
    recent = recent.where(Update.accepted, Update.round >= number - REMEMBERED)
    measured: dict[str, int] = dict(session.execute(recent.group_by(Task.recipe)).all())
    sent = session.scalar(select(func.sum(Update.payload_bytes)).where(Update.round == number, Update.accepted)) or 0

    def update_bytes(device: Device) -> float:
        whole = trains_everything(job, device)
        own = usable_recipe(job.recipe_for(number, device.choice.recipe), device.info.codecs)
        recipe = own if whole else classifier_only.RECIPE
        return measured.get(recipe) or float(device.choice.uses.get(FLEET_UPLINK, 0))

    return sum(total <= job.fleet_uplink_bytes - int(sent) for total in accumulate(map(update_bytes, turns)))


def _in_turn(devices: Sequence[Device], known: Mapping[str, History], draw: Mapping[str, int]) -> list[Device]:
    return sorted(devices, key=lambda device: (known.get(device.id, NEW).answered, draw[device.id]))


def choose(
    devices: Sequence[Device], wanted: int, known: Mapping[str, History], draw: Mapping[str, int], most: int
) -> list[Device]:
    """Select devices so that about `wanted` updates arrive (0 means all). `draw` has random tie-breakers."""
    turns = _in_turn(devices, known, draw)
    if not wanted:
        return sorted(turns[:most], key=lambda device: device.id)
    chosen: list[Device] = []
    counted_on = 0.0
    for device in turns[: min(most, int(MOST * wanted))]:
        if counted_on >= wanted - 1e-9:
            break
        chosen.append(device)
        counted_on += known.get(device.id, NEW).reliability
    return sorted(chosen, key=lambda device: device.id)


def deadline_s(chosen: Iterable[Device], known: Mapping[str, History], factor: float, longest_s: float) -> float:
    """Return the deadline: `factor` times the 80th percentile of the devices' usual response times.

    Return `longest_s` if the factor is 0, or if fewer than half of the devices have a history.
    """
    parts_s = [known.get(device.id, NEW).part_s for device in chosen]
    known_s = sorted(median_high(part_s) for part_s in parts_s if part_s)
    if not factor or not known_s or len(known_s) < len(parts_s) / 2:
        return longest_s
    return min(longest_s, max(SHORTEST_S, factor * known_s[int(0.8 * (len(known_s) - 1) + 0.5)]))
