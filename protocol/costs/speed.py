"""Predicted inference times, for precisions that a device has not measured."""

import re
from collections.abc import Mapping
from math import prod
from typing import Final, TypeVar

from bitfleet.protocol.costs.boards import Board
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import Resized, network_of, precision_of
from bitfleet.protocol.networks import DEFAULT_NETWORK, pretrained_of
from bitfleet.protocol.networks.pretrained import InferenceCost
from bitfleet.protocol.operators import speeds_up
from bitfleet.protocol.operators.library import NARROWEST, narrowest

_T = TypeVar("_T")

_USUAL: Final = DEFAULT_NETWORK.inference_cost
"""Networks that are not pretrained are assumed to resemble the default one."""
FLOAT: Final = _USUAL.floats[""]
ENGINE_STEP: Final = 0.4
"""The engine's training step relative to PyTorch's, as measured by `scripts/bench/training` on x86."""


def predicted_ms(board: Board, network: Architecture, rung: Precision, kernels: str) -> float:
    """Predict the time of one picture on one core of a board that has measured nothing."""
    return board.time_ms(work(board, network)) / speed_up(network, kernels) * relative_time(network, rung, kernels)


def work(board: Board, network: Architecture) -> int:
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
