"""The pretrained networks that users can choose."""

from collections.abc import Mapping
from typing import Final

from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.networks.dinov2 import DINOV2
from bitfleet.protocol.networks.mobilenet import MOBILENET_V2
from bitfleet.protocol.networks.pretrained import PretrainedNetwork
from bitfleet.protocol.networks.resnet import RESNET18

DEFAULT_NETWORK: Final = RESNET18
PRETRAINED: Final[Mapping[str, PretrainedNetwork]] = {each.name: each for each in (RESNET18, MOBILENET_V2, DINOV2)}


def pretrained_named(name: str) -> PretrainedNetwork:
    """Look up a network by what a user typed, in which case, dashes and underscores do not matter.

    Raises:
        Unsupported: there is no such network.
    """
    found = PRETRAINED.get("".join(filter(str.isalnum, name.lower())))
    if found is None:
        raise Unsupported(f"network {name[:40]!r}: expected {' or '.join(PRETRAINED)}")
    return found


def pretrained_of(spec: str) -> PretrainedNetwork | None:
    """Return the pretrained network that an architecture is a variant of, if any."""
    return next((each for each in PRETRAINED.values() if each.has_spec(spec)), None)
