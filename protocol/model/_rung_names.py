"""A rung at the network's own size is stored as `W8A8`. People read, and may type, `W8A8@224`."""

import re

from protocol import networks
from protocol.model.architecture import Architecture


def with_pixels(text: str, network: Architecture) -> str:
    """Add the network's size to every rung in a text that has none."""
    return re.sub(r"\bW\d+A\d+\b(?!@)", rf"\g<0>@{network.input_shape[-1]}", text)


def stored_name(typed: str, network: Architecture) -> str:
    return typed.removesuffix(f"@{network.input_shape[-1]}")


def network_name(network: Architecture) -> str:
    pretrained = networks.pretrained_of(network.spec)
    return pretrained.name if pretrained else network.spec.partition(":")[0]


def network_title(network: Architecture) -> str:
    pretrained = networks.pretrained_of(network.spec)
    return pretrained.title if pretrained else network.spec.partition(":")[0]


def model_name(rung: str, network: Architecture) -> str:
    """Return a name such as `ResNet18 W8A8@224`."""
    return f"{network_title(network)} {with_pixels(rung, network)}"
