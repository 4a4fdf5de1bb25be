"""Choose the bits of each layer with the program that chooses for devices.

Z. Dong, Z. Yao et al., "HAWQ-V2: Hessian Aware trace-Weighted Quantization of Neural Networks", NeurIPS 2020, arXiv
1911.03852, and Z. Yao et al., "HAWQ-V3", ICML 2021, arXiv 2011.10680, section 3.4, which poses it as an integer
program: loss and cost of each layer at each width are known separately, and their sums count.

This only plans. Exported files have one width, and eight bits in the first convolution and the classifier.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from math import inf, isfinite, prod
from typing import Final

from bitfleet.aggregator.planner.solver import Choice, solve
from bitfleet.protocol import networks
from bitfleet.protocol.costs.energy import layer_bops
from bitfleet.protocol.errors import ExpectedError
from bitfleet.protocol.model.architecture import Architecture, Layer
from bitfleet.protocol.model.precision import Precision

BYTES: Final = "bytes of weights"
BOPS: Final = "bit operations of an inference"
STEPS: Final = 1_000_000
"""Losses are scaled to integers so that the largest has this value."""

Sensitivities = Mapping[str, Mapping[int, float]]
"""The increase in loss, by layer and weight bits."""


class SensitivityError(ExpectedError, ValueError):
    """The sensitivities are invalid. The message names the layer or key."""


@dataclass(frozen=True)
class LayerPlan:
    """Bits by layer, with totals for the whole network; `proven` if no other plan within the limits loses less."""

    bits: Mapping[str, int]
    loss: float
    weight_bytes: float
    bops: float
    proven: bool


def plan(
    network: Architecture,
    sensitivities: Sensitivities,
    *,
    activation_bits: int = 8,
    weight_bytes: float = inf,
    bops: float = inf,
) -> LayerPlan:
    """Choose the bit widths that minimize the loss.

    Args:
        network: the network to plan for.
        sensitivities: finite, non-negative losses for every layer that is not pinned to eight bits.
        activation_bits: the activation width of all layers.
        weight_bytes: the limit on the total size of the weights.
        bops: the limit on bit operations per inference (`protocol.costs.energy.bops`).

    Raises:
        SensitivityError: a layer is missing or unknown, or a loss is invalid.
        Infeasible: even the narrowest widths exceed the limits.
        Unsupported: a width is not supported.
    """
    layers = _free(network)
    _check(layers, sensitivities)
    rest_bytes, rest_bops = _rest(network, activation_bits)
    largest = max((loss for losses in sensitivities.values() for loss in losses.values()), default=0.0) or 1.0
    widths = {name: sorted(sensitivities[name], reverse=True) for name in layers}
    groups = [
        [
            Choice(
                -round(sensitivities[name][bits] / largest * STEPS),
                {BYTES: _bytes(layer, bits), BOPS: _bops(network, name, bits, activation_bits)},
            )
            for bits in widths[name]
        ]
        for name, layer in layers.items()
    ]
    at_most = {BYTES: max(0.0, weight_bytes - rest_bytes), BOPS: max(0.0, bops - rest_bops)}
    solution = solve(groups, at_most)
    bits = {name: widths[name][pick] for name, pick in zip(layers, solution.picks, strict=True)}
    taken = [group[pick].uses for group, pick in zip(groups, solution.picks, strict=True)]
    return LayerPlan(
        bits=bits,
        loss=sum(sensitivities[name][width] for name, width in bits.items()),
        weight_bytes=rest_bytes + sum(use[BYTES] for use in taken),
        bops=rest_bops + sum(use[BOPS] for use in taken),
        proven=solution.proven,
    )


def _free(network: Architecture) -> dict[str, Layer]:
    return {layer.name: layer for layer in network.layers if layer.weight_shape is not None and not layer.pinned}


def _check(layers: Mapping[str, Layer], sensitivities: Sensitivities) -> None:
    missing = sorted(layers.keys() - sensitivities.keys())
    unknown = sorted(sensitivities.keys() - layers.keys())
    if missing or unknown:
        raise SensitivityError(
            f"sensitivities: missing {', '.join(missing) or 'none'}; unknown {', '.join(unknown) or 'none'}; expected"
            " every layer with weights but the first convolution and the classifier"
        )
    for name, losses in sensitivities.items():
        if not losses or not all(isfinite(loss) and loss >= 0 for loss in losses.values()):
            raise SensitivityError(
                f"sensitivities of {name} = {dict(losses)}: expected a loss of 0 or more for each width"
            )


def _rest(network: Architecture, activation_bits: int) -> tuple[float, float]:
    """Bytes and bit operations of the layers that stay at eight bits."""
    at_eight = Precision(8, activation_bits)
    rows = network.at(at_eight)
    pinned = [layer for layer in network.layers if layer.weight_shape is not None and layer.pinned]
    bops = sum(layer_bops(rows, rows.by_name[layer.name], at_eight) for layer in pinned)
    return sum(_bytes(layer, 8) for layer in pinned), float(bops)


def _bytes(layer: Layer, bits: int) -> float:
    assert layer.weight_shape is not None
    return prod(layer.weight_shape) * bits / 8


def _bops(network: Architecture, name: str, bits: int, activation_bits: int) -> float:
    precision = Precision(bits, activation_bits)
    rows = network.at(precision)
    return float(layer_bops(rows, rows.by_name[name], precision))


def read(text: str) -> tuple[Architecture, Sensitivities, int]:
    """Read network, sensitivities and activation bits from JSON, as arguments for `plan`.

        {"architecture": "cnn4:…", "activation_bits": 8, "loss": {"conv2": {"8": 0.001, "4": 0.01, "2": 0.2}, …}}

    Raises:
        SensitivityError: the document has another form.
        ProtocolError: there is no such network.
    """
    try:
        document = json.loads(text)
        losses = {name: {int(bits): float(loss) for bits, loss in by.items()} for name, by in document["loss"].items()}
        return networks.parse(str(document["architecture"])), losses, int(document.get("activation_bits", 8))
    except (KeyError, TypeError, AttributeError, ValueError) as error:
        expected = '{"architecture": …, "loss": {layer: {bits: loss}}}'
        raise SensitivityError(f"sensitivities: {error!r}; expected {expected}") from error
