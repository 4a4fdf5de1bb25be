"""Select a round's devices from the eligible ones: those that took part least, and a few more than needed.

K. Bonawitz et al., "Towards Federated Learning at Scale: System Design", MLSys 2019, arXiv 1902.01046, select more
devices than they need, since some drop out. Here the surplus depends on past dropouts: each device is weighted by the
fraction of recent offers that it answered, and devices are added until the weights reach the target.

Devices with the fewest recent updates go first, and the seed breaks ties. No device is left out forever, and an
unreliable one gets a lower weight but no fewer offers.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from statistics import median_high
from typing import Final, NamedTuple

from bitfleet.aggregator.planner.inputs import AnyDevice, DeviceState, JobSettings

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


class Uplink(NamedTuple):
    """What a round has left of `fleet_uplink_bytes`, and the expected size of each device's update."""

    left_bytes: int
    update_bytes: Mapping[str, float]


def select_devices(
    job: JobSettings,
    ready: Sequence[AnyDevice],
    known: Mapping[str, History],
    draw: Mapping[str, int],
    most: int,
    served: int,
    uplink: Uplink | None,
) -> list[AnyDevice]:
    """Select for a round that can merge `most` updates, and already has those of `served` other devices."""
    wanted = job.per_round and max(1, job.per_round - served)
    most -= served
    if uplink:
        sizes = (uplink.update_bytes[device.id] for device in _in_turn(ready, known, draw))
        fitting = sum(total <= uplink.left_bytes for total in accumulate(sizes))
        most = min(most, max(fitting, job.least - served, 1))
    return choose(ready, wanted, known, draw, most)


def _in_turn(devices: Sequence[AnyDevice], known: Mapping[str, History], draw: Mapping[str, int]) -> list[AnyDevice]:
    return sorted(devices, key=lambda device: (known.get(device.id, NEW).answered, draw[device.id]))


def choose(
    devices: Sequence[AnyDevice], wanted: int, known: Mapping[str, History], draw: Mapping[str, int], most: int
) -> list[AnyDevice]:
    """Select devices so that about `wanted` updates arrive (0 means all). `draw` has random tie-breakers."""
    turns = _in_turn(devices, known, draw)
    if not wanted:
        return sorted(turns[:most], key=lambda device: device.id)
    chosen: list[AnyDevice] = []
    counted_on = 0.0
    for device in turns[: min(most, int(MOST * wanted))]:
        if counted_on >= wanted - 1e-9:
            break
        chosen.append(device)
        counted_on += known.get(device.id, NEW).reliability
    return sorted(chosen, key=lambda device: device.id)


def deadline_s(chosen: Iterable[DeviceState], known: Mapping[str, History], factor: float, longest_s: float) -> float:
    """Return the deadline: `factor` times the 80th percentile of the devices' usual response times.

    Return `longest_s` if the factor is 0, or if fewer than half of the devices have a history.
    """
    parts_s = [known.get(device.id, NEW).part_s for device in chosen]
    known_s = sorted(median_high(part_s) for part_s in parts_s if part_s)
    if not factor or not known_s or len(known_s) < len(parts_s) / 2:
        return longest_s
    return min(longest_s, max(SHORTEST_S, factor * known_s[int(0.8 * (len(known_s) - 1) + 0.5)]))
