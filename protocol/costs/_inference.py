"""The cost model: what the network takes for one picture on a device, at any rung."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from math import log
from statistics import median
from typing import TypeVar

from protocol.costs._ranges import predicted_range_ms
from protocol.costs.boards import BOARDS, SHORT_NAMES, Board
from protocol.costs.energy import MJ_PER_J
from protocol.model.architecture import Architecture
from protocol.model.precision import Precision

_Timing = TypeVar("_Timing")


class Source(StrEnum):
    """How a figure was obtained. Sources are never mixed."""

    MEASURED = "measured"
    PREDICTED = "predicted"
    MODELLED = "modelled"


@dataclass(frozen=True, slots=True)
class Inference:
    """The time and energy of one inference on a device, from the best available source.

    measured   by the device's meter
    modelled   the measured processor time multiplied by the power of one busy core (`protocol.costs.boards`)
    predicted  extrapolated from other precisions that the device has run, or else from the speed of its board
    """

    time_ms: float
    energy_mj: float
    source: Source
    up_to: float = 1.0
    """A prediction for a type of board is a best case, and may be this many times as much."""


@dataclass(frozen=True, slots=True)
class CostModel:
    """What is known of a device, by rung. `expected_ms` is from `protocol.costs.speed`, and the rest from timings."""

    board: Board
    expected_ms: Mapping[str, float]
    timed_ms: Mapping[str, float] = field(default_factory=dict)
    measured_mj: Mapping[str, float] = field(default_factory=dict)
    modelled_mj: Mapping[str, float] = field(default_factory=dict)

    def inference_at(self, rung: str) -> Inference:
        time_ms = self.timed_ms.get(rung) or self._extrapolate(self.timed_ms, rung) or self.expected_ms[rung]
        busy_mj = time_ms * self.board.core_w
        if rung in self.measured_mj:
            return Inference(time_ms, self.measured_mj[rung], Source.MEASURED)
        if rung in self.timed_ms:
            return Inference(time_ms, self.modelled_mj.get(rung, busy_mj), Source.MODELLED)
        energy_mj = self._extrapolate(self.measured_mj or self.modelled_mj, rung) or busy_mj
        return Inference(time_ms, energy_mj, Source.PREDICTED)

    def _extrapolate(self, known: Mapping[str, float], rung: str) -> float | None:
        expected_ms = self.expected_ms
        ratios = {other: expected_ms[rung] / expected_ms[other] for other in known if other in expected_ms}
        basis = most_similar(ratios)
        if basis is None:
            return None
        return median(known[other] * ratio for other, ratio in ratios.items() if ratio == ratios[basis])


def most_similar(ratios: Mapping[_Timing, float]) -> _Timing | None:
    """Choose the timing to predict from, given the ratio that each would be scaled by. Errors grow with the ratio."""
    return min(ratios, key=lambda timing: abs(log(ratios[timing])), default=None)


def predict_on_board(short_name: str, network: Architecture, rung: Precision) -> Inference:
    """Return what a fleet expects of a board that has timed nothing."""
    name, kernels = SHORT_NAMES[short_name]
    span_ms = predicted_range_ms(BOARDS[name], network, rung, kernels)
    best_case = CostModel(BOARDS[name], {str(rung): span_ms.low}).inference_at(str(rung))
    return replace(best_case, up_to=span_ms.ratio)


def daily_j(picture_mj: float, pictures_per_day: float) -> float:
    return picture_mj * pictures_per_day / MJ_PER_J
