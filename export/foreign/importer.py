"""Tell from a checkpoint's tensors which network it holds, and what pictures that network was made for."""

from dataclasses import dataclass, replace
from typing import Final

from bitfleet.export.foreign.adopt import _usual_shape
from bitfleet.export.foreign.dinov2 import FIRST_TENSOR
from bitfleet.export.foreign.found import Checkpoint
from bitfleet.export.foreign.mobilenet_names import find_mobilenet
from bitfleet.export.foreign.names import _preference, find_networks, plain
from bitfleet.protocol.model.architecture import Shape
from bitfleet.protocol.networks import DEFAULT_NETWORK
from bitfleet.protocol.networks.dinov2 import DINOV2
from bitfleet.protocol.networks.mobilenet import MOBILENET_V2
from bitfleet.protocol.networks.pretrained import PretrainedNetwork

_CONV_AXES: Final = 4


@dataclass(frozen=True, slots=True)
class Recognised:
    """A network, and its checkpoint without the wrappers that its importer does not remove itself.

    `input_shape` is the size that the file states or the first layer implies. It is None if neither tells.
    """

    network: PretrainedNetwork
    checkpoint: Checkpoint
    input_shape: Shape | None = None


def recognise_network(checkpoint: Checkpoint) -> Recognised:
    """An unknown network counts as a ResNet18, whose importer says which layers do not fit."""
    if arrays := find_mobilenet(checkpoint.arrays):
        return Recognised(MOBILENET_V2, replace(checkpoint, arrays=arrays))
    named = plain(checkpoint.arrays)
    first = named.get(f"{find_networks(named).taken}conv1.weight")
    if first is not None and first.ndim == _CONV_AXES:
        return Recognised(DEFAULT_NETWORK, checkpoint, checkpoint.input_shape or _usual_shape(first.shape))
    if places := [name.removesuffix(FIRST_TENSOR) for name in named if name.endswith(FIRST_TENSOR)]:
        place = min(places, key=_preference)
        arrays = {name.removeprefix(place): values for name, values in named.items() if name.startswith(place)}
        return Recognised(DINOV2, replace(checkpoint, arrays=arrays))
    return Recognised(DEFAULT_NETWORK, checkpoint)
