"""The cost model: what the network takes for one picture on a device, at any rung."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from math import log
from statistics import median

from bitfleet.protocol.costs.boards import BOARDS, SHORT_NAMES, Board
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.costs.ranges import predicted_range_ms
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Precision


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

    def basis_of(self, rung: str, known: Iterable[str]) -> dict[str, float]:
        """Return the known rungs that are most like `rung`, with the ratio to scale each by. Errors grow with it."""
        expected_ms = self.expected_ms
        ratios = {other: expected_ms[rung] / expected_ms[other] for other in known if other in expected_ms}
        nearest = min(ratios.values(), key=lambda ratio: abs(log(ratio)), default=None)
        return {other: ratio for other, ratio in ratios.items() if ratio == nearest}

    def _extrapolate(self, known: Mapping[str, float], rung: str) -> float | None:
        scaled = [known[other] * ratio for other, ratio in self.basis_of(rung, known).items()]
        return median(scaled) if scaled else None


def predict_on_board(short_name: str, network: Architecture, rung: Precision) -> Inference:
    """Return what a fleet expects of a board that has timed nothing."""
    name, kernels = SHORT_NAMES[short_name]
    span_ms = predicted_range_ms(BOARDS[name], network, rung, kernels)
    best_case = CostModel(BOARDS[name], {str(rung): span_ms.low}).inference_at(str(rung))
    return replace(best_case, up_to=span_ms.ratio)


def predict_reading(short_name: str, reading_ms: float, timed_on: Board) -> Inference:
    """Predict the reading of a picture on a board from its time on another machine, by their published speeds."""
    board = BOARDS[SHORT_NAMES[short_name][0]]
    time_ms = reading_ms * timed_on.multiply_adds_per_s / board.multiply_adds_per_s
    return Inference(time_ms, time_ms * board.core_w, Source.PREDICTED)


def daily_j(picture_mj: float, pictures_per_day: float) -> float:
    return picture_mj * pictures_per_day / MJ_PER_J
