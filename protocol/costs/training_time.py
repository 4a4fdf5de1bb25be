"""Predicted cost of training. Networks that are not pretrained are assumed to resemble the default one."""

from math import prod
from typing import Final

from bitfleet.protocol.costs.boards import Board
from bitfleet.protocol.costs.energy import TRAINING_PASSES
from bitfleet.protocol.costs.speed import FLOAT
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.networks import DEFAULT_NETWORK, pretrained_of

_PYTORCH_INFERENCES: Final = {"cortex-a53": 17.0, "cortex-a72": 17.0, "cortex-a76": 25.0, "cortex-a78": 25.0}
"""How many 8-bit inferences on one core take the energy of training on one picture in PyTorch.

ResNet18 takes 0.68 s a picture on a Pi 4, and 0.34 s on a Pi 5 (github.com/jafermarq/federated-embedded-vision). That
is on four cores, which add 3.7 and 5.9 W. The other two cores are assumed to resemble their neighbours.
"""


def pytorch_inferences(board: Board) -> float:
    """Return how many inferences at `Board.time_ms` take the energy of training on one picture in PyTorch."""
    return _PYTORCH_INFERENCES.get(board.core, TRAINING_PASSES * FLOAT)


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
