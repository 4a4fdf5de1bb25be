"""A device's day at one rung: what it spends on each part of its work, as planned or as used."""

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from types import MappingProxyType
from typing import Final, Self

from bitfleet.protocol.costs.budget import predicted_waiting_j
from bitfleet.protocol.costs.cost_model import Source, daily_j
from bitfleet.protocol.costs.limits import ENERGY, LATENCY, Limits


@dataclass(frozen=True, slots=True)
class Part:
    """The joules of one part of a day, and how they are known."""

    joules: float = 0.0
    source: Source = Source.MODELLED


NONE: Final = Part()


@dataclass(frozen=True, slots=True)
class Day:
    """A rung fits a budget if `total_j` does.

    Attributes:
        idle_board: the board's idle power. It is counted only against a budget in watt-hours.
        idle_agent: bitfleet's processes while they wait.
        reading: everything that the `pictures` take besides the network: fetching, decoding and starting commands.
        learning: feature sums and scores, new models, and the radio.
    """

    pictures: float = 0.0
    idle_board: Part = NONE
    idle_agent: Part = NONE
    reading: Part = NONE
    network: Part = NONE
    learning: Part = NONE
    training: Part = NONE

    def with_pictures(self, pictures: float, reading_mj: float, network_mj: float, source: Source) -> Self:
        """Return this day with so many pictures, given what one takes. `source` is that of the network's energy."""
        return replace(
            self,
            pictures=pictures,
            reading=Part(daily_j(reading_mj, pictures)),
            network=Part(daily_j(network_mj, pictures), source),
        )

    @property
    def parts(self) -> dict[str, Part]:
        """All parts, by the name of their field, in the order of `PART_NAMES`."""
        return {name: getattr(self, name) for name in _PARTS}

    @property
    def total_j(self) -> float:
        return self.waiting_j + self.work_j

    @property
    def work_j(self) -> float:
        return self.pictures_j + self.learning.joules + self.training.joules

    @property
    def pictures_j(self) -> float:
        return self.reading.joules + self.network.joules

    @property
    def waiting_j(self) -> float:
        return self.idle_board.joules + self.idle_agent.joules


_PARTS: Final = tuple(field.name for field in fields(Day) if field.name != "pictures")
PART_NAMES: Final[Mapping[str, str]] = MappingProxyType(
    {
        "idle_board": "idle board",
        "idle_agent": "idle agent",
        "reading": "reading pictures",
        "network": "network",
        "learning": "labels and models",
        "training": "training",
    }
)
"""What every screen calls the parts."""


def predicted_idle_day(processor: str) -> Day:
    """Return the day without pictures that a fleet plans for a new device, if its budget is in joules."""
    return Day(idle_agent=Part(predicted_waiting_j(processor, has_camera=False), Source.PREDICTED))


def fitting_rungs(limits: Limits, days: Mapping[str, Day], latencies_ms: Mapping[str, float]) -> list[str]:
    """Select the rungs whose whole day fits or, if there is none, the cheapest, as a fleet does.

    The result is empty if not even a network alone fits.
    """

    def within(joules: Mapping[str, float]) -> list[str]:
        return [name for name in days if not limits.broken({ENERGY: joules[name], LATENCY: latencies_ms[name]})]

    whole_days = within({name: day.total_j for name, day in days.items()})
    networks = within({name: day.network.joules for name, day in days.items()})
    return whole_days or sorted(networks, key=lambda name: days[name].total_j)[:1]


def describe_excess(day: Day, budget_j: float) -> str:
    """Warn that a budget covers only the network. Empty if it covers the whole day."""
    if day.total_j <= budget_j:
        return ""
    rest_j = day.total_j - day.network.joules
    return f"the budget covers only the network: the idle agent and reading would add {rest_j:,.0f} J a day"
