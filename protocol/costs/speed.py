"""Predicted inference times, for precisions that a device has not measured."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from protocol.costs.boards import Board
from protocol.model.architecture import Architecture
from protocol.model.precision import Precision
from protocol.model.rungs import Resized, network_of, precision_of
from protocol.operators import speeds_up
from protocol.operators.library import DOT_PRODUCTS, NARROWEST, NEON, narrowest

FLOAT: Final = 1.8
FLOAT_ON_ARM: Final[Mapping[str, float]] = MappingProxyType({NEON: 1.35, DOT_PRODUCTS: 3.6})
"""Guesses from other runtimes' published times for ResNet18: ncnn on a Pi 4, and ExecuTorch on a Pi 5."""
SPEED_UPS: Final[Mapping[str, float]] = MappingProxyType(
    {"avx2": 1.94, "avx512": 1.94, "avx512-vnni": 1.48, NEON: 1.41, DOT_PRODUCTS: 1.46}
)
"""Our kernels against ONNX Runtime's, for the default network at W8A8. Measured by `scripts/bench/inference` with AVX2
and VNNI, and predicted for ARM like `TIMES`."""
ENGINE_STEP: Final = 0.4
"""The engine's training step relative to PyTorch's, as measured by `scripts/bench/training` on x86."""
Times = Mapping[tuple[int, int], float]
"""Relative times by (weight bits, activation bits). Other widths are rounded up."""
X86: Final[Times] = MappingProxyType(
    {
        (4, 8): 0.96,
        (2, 8): 0.96,
        (1, 8): 0.78,
        (8, 4): 0.96,
        (4, 4): 0.75,
        (2, 4): 0.68,
        (1, 4): 0.51,
        (1, 1): 0.31,
    }
)
"""Measured by `scripts/bench/inference` and `budget` with ResNet18 at full width, on an EPYC with AVX2. W4A4 is
between the figures for untrained and pretrained weights."""
TIMES: Final[Mapping[str, Times]] = MappingProxyType(
    {
        "avx2": X86,
        "avx512": X86,
        "avx512-vnni": MappingProxyType({(4, 4): 0.8, (2, 4): 0.78, (1, 4): 0.76, (1, 1): 0.5}),
        NEON: MappingProxyType({(4, 4): 0.78, (2, 4): 0.78, (1, 4): 0.71, (1, 1): 0.71}),
        DOT_PRODUCTS: MappingProxyType({(4, 4): 0.81, (2, 4): 0.81, (1, 4): 0.81, (1, 1): 0.66}),
        "": MappingProxyType({(1, 1): 0.42}),
    }
)
"""Times by kernel set. ARM figures are predictions: with dot products from the whole network (`scripts/boards
--count`), and otherwise from a Pi 4's inner loops (`--speed`), as docs/development/kernels.md derives. For "neon", W1A1
is assumed not to beat W1A4. Precisions that are not listed take as long as W8A8."""


def predicted_ms(board: Board, network: Architecture, rung: Precision, kernels: str) -> float:
    """Predict the time of one picture on one core of a board that has measured nothing."""
    return board.time_ms(network.multiply_adds) / speed_up(network, kernels) * relative_time(network, rung, kernels)


def speed_up(network: Architecture, kernels: str) -> float:
    """Return how many times as fast as ONNX Runtime a kernel set runs a network at W8A8."""
    return SPEED_UPS.get(kernels, 1.0) if _gains(network, Precision(8, 8), kernels) else 1.0


def _gains(network: Architecture, precision: Precision, kernels: str) -> bool:
    return narrowest(network) >= NARROWEST and speeds_up(kernels, network, precision)


def relative_time(network: Architecture, precision: Precision, kernels: str) -> float:
    """Estimate the CPU time of a precision or rung relative to W8A8, given the device's `Birth.kernels`.

    Without our kernels, ONNX Runtime unpacks narrow weights at load time, so all widths take the same time. In networks
    with narrow convolutions our kernels save at most a fifth, which is ignored here.
    """
    if isinstance(precision, Resized):
        resized = network_of(precision, network)
        return resized.multiply_adds / network.multiply_adds * relative_time(resized, precision_of(precision), kernels)
    if precision.activation_bits > 8:
        return FLOAT_ON_ARM.get(kernels, FLOAT) * speed_up(network, kernels)
    times = TIMES.get(kernels, TIMES[""])
    if precision.weight_bits == precision.activation_bits == 1:
        return times[1, 1]
    if not _gains(network, precision, kernels):
        return 1.0
    weights = next(bits for bits in (1, 2, 4, 8) if precision.weight_bits <= bits)
    return times.get((weights, 8 if precision.activation_bits == 8 else 4), 1.0)
