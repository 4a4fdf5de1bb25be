"""Predicted cost of training. Networks that are not pretrained are assumed to resemble the default one."""

from math import prod

from protocol.model.architecture import Architecture
from protocol.networks import DEFAULT_NETWORK, pretrained_of


def training_work(network: Architecture) -> float:
    """Return how many multiply-adds of the default network take as long to train as this network."""
    pretrained = pretrained_of(network.spec) or DEFAULT_NETWORK
    cost = pretrained.training_cost
    if cost is None:
        return network.multiply_adds
    area = prod(network.input_shape[1:]) / pretrained.pixels**2
    return network.multiply_adds * cost.per_multiply_add * (1 - cost.fixed_share + cost.fixed_share / area)


def inferences_per_sample(network: Architecture) -> float:
    """Return how many inferences at W8A8 take the energy of training on one picture."""
    cost = (pretrained_of(network.spec) or DEFAULT_NETWORK).training_cost
    return cost.inferences if cost else 0.0
