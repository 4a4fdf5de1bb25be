"""The cost model: the time and energy that a network takes for one picture on a device, at any rung."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from math import log, prod
from statistics import median
from typing import Final, NamedTuple, TypeVar

from bitfleet.protocol.costs.boards import BOARDS, SHORT_NAMES, Board
from bitfleet.protocol.costs.energy import MJ_PER_J, TRAINING_PASSES
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import Resized, network_of, precision_of
from bitfleet.protocol.networks import DEFAULT_NETWORK, pretrained_of
from bitfleet.protocol.networks.pretrained import InferenceCost
from bitfleet.protocol.operators import speeds_up
from bitfleet.protocol.operators.library import NARROWEST, narrowest

# --- Predicted times, for precisions that a device has not measured ---

_T = TypeVar("_T")

_USUAL: Final = DEFAULT_NETWORK.inference_cost
"""Networks that are not pretrained are assumed to resemble the default one."""
FLOAT_TIME: Final = _USUAL.floats[""]
ENGINE_STEP: Final = 0.4
"""The engine's training step relative to PyTorch's, as measured by `scripts/bench/training` on x86."""


def predicted_ms(board: Board, network: Architecture, rung: Precision, kernels: str) -> float:
    """Predict the time of one picture on one core of a board that has measured nothing."""
    return (
        board.time_ms(weighted_multiply_adds(board, network))
        / speed_up(network, kernels)
        * relative_time(network, rung, kernels)
    )


def weighted_multiply_adds(board: Board, network: Architecture) -> int:
    """Return a network's multiply-adds, weighted by their time on a board, for `Board.time_ms`."""
    return round(network.multiply_adds * _entry(_cost(network).per_multiply_add, board.core))


def speed_up(network: Architecture, kernels: str) -> float:
    """Return how many times as fast as ONNX Runtime a kernel set runs a network at W8A8."""
    return _entry(_cost(network).speed_ups, kernels) if _gains(network, Precision(8, 8), kernels) else 1.0


def _cost(network: Architecture) -> InferenceCost:
    pretrained = pretrained_of(network.spec)
    return _USUAL if pretrained is None else pretrained.inference_cost


def _entry(figures: Mapping[str, _T], key: str) -> _T:
    return figures.get(key, figures[""])


def _gains(network: Architecture, precision: Precision, kernels: str) -> bool:
    has_figures = _cost(network) is not _USUAL or narrowest(network) >= NARROWEST
    return has_figures and speeds_up(kernels, network, precision)


def at_any_size(spec: str) -> str:
    """Return what all rungs of a ladder have in common, whatever they have learned."""
    return re.sub(r"\b(input|classes)=[\dx]+", "", spec)


def relative_size(network: Architecture, resized: Architecture) -> float:
    """Return the time at another input size, relative to the network's own. All weights are read at any size."""
    fixed = _cost(network).per_weight * _count_weights(network)
    return (resized.multiply_adds + fixed) / (network.multiply_adds + fixed)


def _count_weights(network: Architecture) -> int:
    return sum(prod(layer.weight_shape) for layer in network.layers[:-1] if layer.weight_shape is not None)


def _narrow_share(network: Architecture, bits: tuple[int, int], kernels: str) -> float:
    """Return the share of the time that remains if the kernels read fewer bytes of weights. Small inputs gain most."""
    cost = _cost(network)
    per_weight = cost.narrow_per_weight.get(kernels, {}).get(bits, cost.per_weight)
    weights = _count_weights(network)
    return (network.multiply_adds + per_weight * weights) / (network.multiply_adds + cost.per_weight * weights)


def relative_time(network: Architecture, precision: Precision, kernels: str) -> float:
    """Estimate the CPU time of a precision or rung relative to W8A8, given the device's `Birth.kernels`.

    Without our kernels, ONNX Runtime unpacks narrow weights at load time, so all widths take the same time. In networks
    with narrow convolutions our kernels save at most a fifth, which is ignored here.
    """
    if isinstance(precision, Resized):
        resized = network_of(precision, network)
        return relative_size(network, resized) * relative_time(resized, precision_of(precision), kernels)
    if precision.activation_bits > 8:
        return _entry(_cost(network).floats, kernels) * speed_up(network, kernels)
    times = _entry(_cost(network).times, kernels)
    if precision.weight_bits == precision.activation_bits == 1:
        return times.get((1, 1), 1.0)
    if not _gains(network, precision, kernels):
        return 1.0
    weights = next(bits for bits in (1, 2, 4, 8) if precision.weight_bits <= bits)
    bits = weights, 8 if precision.activation_bits == 8 else 4
    return times.get(bits, 1.0) * _narrow_share(network, bits, kernels)


# --- Predictions as they are shown: as a range, since `predicted_ms` is a best case ---


class Span(NamedTuple):
    """The two ends of a prediction. As text, it is "98 to 138", or one figure if both round alike."""

    low: float
    high: float

    @property
    def ratio(self) -> float:
        return self.high / self.low

    def __str__(self) -> str:
        ends = (f"{end:,.0f}" if end >= 10 else f"{end:.2g}" for end in self)
        return " to ".join(dict.fromkeys(ends))


def as_range(value: float, up_to: float, plus: float = 0.0) -> str:
    """Format a figure that may be `up_to` times as much, `plus` a fixed part."""
    return f"{value + plus:,.1f}" if up_to == 1 else str(Span(value + plus, up_to * value + plus))


def predicted_range_ms(board: Board, network: Architecture, rung: Precision, kernels: str) -> Span:
    """Predict the time of one picture. The slow end is the published time, without any gain from our kernels.

    That gain is simulated against ONNX Runtime. The published times are ncnn's, which may have a part of it already.
    """
    fast_ms = predicted_ms(board, network, rung, kernels)
    if rung.activation_bits > 8:  # our kernels do not run these
        return Span(fast_ms, fast_ms)
    return Span(fast_ms, max(fast_ms, predicted_ms(board, network, rung, "")))


# --- The cost of an inference on one device ---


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
    """What is known of a device, by rung. `expected_ms` is from `predicted_ms`, and the rest from timings."""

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


# --- The cost of training ---

_PYTORCH_INFERENCES: Final = {"cortex-a53": 17.0, "cortex-a72": 17.0, "cortex-a76": 25.0, "cortex-a78": 25.0}
"""How many 8-bit inferences on one core take the energy of training on one picture in PyTorch.

ResNet18 takes 0.68 s a picture on a Pi 4, and 0.34 s on a Pi 5 (github.com/jafermarq/federated-embedded-vision). That
is on four cores, which add 3.7 and 5.9 W. The other two cores are assumed to resemble their neighbours.
"""


def pytorch_inferences(board: Board) -> float:
    """Return how many inferences at `Board.time_ms` take the energy of training on one picture in PyTorch."""
    return _PYTORCH_INFERENCES.get(board.core, TRAINING_PASSES * FLOAT_TIME)


def training_work(network: Architecture, *, centres: bool = False) -> float:
    """Return how many multiply-adds of the default network take as long to train as this network, or its centres."""
    pretrained = pretrained_of(network.spec) or DEFAULT_NETWORK
    cost = pretrained.training_cost
    if cost is None:
        return network.multiply_adds
    area = prod(network.input_shape[1:]) / pretrained.pixels**2
    whole = network.multiply_adds * cost.per_multiply_add * (1 - cost.fixed_share + cost.fixed_share / area)
    return cost.centres_share * whole if centres else whole


def inferences_per_sample(network: Architecture) -> float:
    """Return how many inferences at W8A8 take the energy of training on one picture."""
    cost = (pretrained_of(network.spec) or DEFAULT_NETWORK).training_cost
    return cost.inferences if cost else 0.0
