"""Predictions for boards as they are shown: as a range, since `speed.predicted_ms` is a best case."""

from typing import NamedTuple

from bitfleet.protocol.costs.boards import Board
from bitfleet.protocol.costs.speed import predicted_ms
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Precision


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
