"""Which weights a method trains, and the network that their changes belong to (BF-300 to BF-302).

With `+centres`, only the centre of each filter trains, which is a seventh of a ResNet18. That resembles the parallel
adapters of S.-A. Rebuffi, H. Bilen, A. Vedaldi, "Efficient Parametrization of Multi-domain Deep Neural Networks",
CVPR 2018, arXiv 1803.10082, but adds nothing to the exported file.

The centres are the weights of a network with 1×1 filters. Updates, steps and sums name that network, so codecs and
merge rules need not know about frozen weights, and cannot change them.
"""

from collections.abc import Mapping
from typing import Any, Final, Protocol, Self, TypeVar

from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import LOG_STEPS, MOMENTS, Architecture, Role, Shape, Tensors, TensorSpec
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.networks.spec import _CENTRES_OPTION

CAPABILITY: Final = "centres"
"""Among `Birth.codecs`: the device supports `+centres`, and steps that change only centres."""
_WEIGHT_STEPS: Final = LOG_STEPS - {Role.ACTIVATION_LOG_STEP}


class _Sliceable(Protocol):
    @property
    def shape(self) -> Shape: ...

    def __getitem__(self, key: Any, /) -> Self: ...


Array = TypeVar("Array", bound=_Sliceable)


def trained_network(architecture: str, method: str) -> Architecture:
    """Return the network whose tensors an update has."""
    return centres_of(architecture) if Method.parse(method).centres else networks.parse(architecture)


def centres_of(architecture: str) -> Architecture:
    return networks.parse(architecture.removesuffix(_CENTRES_OPTION) + _CENTRES_OPTION)


def is_trained(spec: TensorSpec, method: Method) -> bool:
    """Whether a tensor of a trained layer changes. Frozen weights keep their steps, and thereby their codes."""
    return spec.role not in MOMENTS and not (method.centres and spec.role in _WEIGHT_STEPS)


def trained_part(values: Array, shape: Shape) -> Array:
    """Return a view of the part of a tensor that has this shape in the trained network: its centres, or all of it."""
    if tuple(values.shape) == shape:
        return values
    centre = slice(values.shape[-1] // 2, values.shape[-1] // 2 + 1)
    return values[..., centre, centre]


def with_trained_parts(tensors: Mapping[str, Float32], parts: Tensors) -> Tensors:
    """Return copies of the tensors that `parts` names, with those parts replaced."""
    found: Tensors = {}
    for name, part in parts.items():
        found[name] = tensors[name].copy()
        trained_part(found[name], part.shape)[:] = part
    return found
