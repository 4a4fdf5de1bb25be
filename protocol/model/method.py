"""Training methods and their names in an offer: `fp32`, `oqfl`, `mqat+kure` and so on.

| name | trains | published as |
|---|---|---|
| `fp32` | at full precision; other widths are calibrated afterwards | FedAvg, arXiv 1602.05629 |
| `qat` | one precision, steps from minimum and maximum | arXiv 1712.05877 |
| `oqfl` | one precision, steps learned with the weights and averaged | APNOMS 2020; LSQ, arXiv 1902.08153 |
| `apqn` | full precision under noise of one precision's size | arXiv 2206.10844 |
| `mqat` | every precision of the fleet in each step, the widest teaching the others | arXiv 2206.10844, 1903.05134 |
| `fbq` | one precision, weights swapped for affine codes per tensor | Federated Binary Quantization |
| `best` | `mqat+kure` | this project |

`+kure` adds the kurtosis term to any method with full-precision latent weights; `kure` alone is `fp32+kure`.

`+stored` normalises with the network's stored means and variances and freezes them. Pretrained networks need this,
because statistics from the few pictures on a device would undo their training.

`+tune` trains the backbone of a solved classifier: with Adam, on shifted and relit pictures, and without the first
layer and the classifier. It holds out two folds of pictures to evaluate the result
(`protocol.classifier.feature_sums`). An offer may ask for `+body` or `+last` (only the last stage)
instead, with SGD and random crops.

`+centres` trains only the centre of each filter. In an offer, a method without it trains all weights.
In a job's settings the fleet then chooses, unless the method ends in `+all`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol, Self, TypeVar

from bitfleet.protocol import networks
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.model.architecture import LOG_STEPS, MOMENTS, Architecture, Role, Shape, Tensors, TensorSpec
from bitfleet.protocol.model.precision import FP32, Float32, Precision
from bitfleet.protocol.networks.spec import CENTRES_OPTION

METHODS: Final = ("fp32", "qat", "oqfl", "apqn", "mqat", "fbq")
DEFAULT_METHOD: Final = "oqfl"
ALIASES: Final = {"kure": "fp32+kure", "best": "mqat+kure"}
_OPTIONS: Final = ("kure", "stored", "body", "last", "tune", "centres", "all")
STORED: Final = "stored-moments"
"""A device that supports `+stored`, `+body` and `+last` lists this among its codecs."""
TUNE: Final = "tune"
"""A device that supports `+tune` lists this among its codecs."""


@dataclass(frozen=True, slots=True)
class Method:
    """A base method and its options."""

    base: str
    kure: bool = False
    stored: bool = False
    body: bool = False
    last: bool = False
    tune: bool = False
    centres: bool = False
    all: bool = False

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a method name.

        Raises:
            Unsupported: the name is unknown, or its options contradict each other.
        """
        first, *rest = text.split("+")
        base, *options = [*ALIASES.get(first, first).split("+"), *rest]
        if base not in METHODS or options != [each for each in _OPTIONS if each in options]:
            known = ", ".join([*METHODS, *ALIASES])
            more = " ".join(f"+{each}" for each in _OPTIONS)
            raise Unsupported(f"method {text[:48]!r}: expected one of {known}, then any of {more}, in this order")
        method = cls(base, **dict.fromkeys(options, True))
        if method.centres and not method.allows_centres:
            raise Unsupported(f"method {text!r}: +centres needs oqfl or mqat, without +kure, +body, +last or +all")
        return method

    def __str__(self) -> str:
        return "+".join([self.base, *(each for each in _OPTIONS if getattr(self, each))])

    @property
    def leaves_classifier(self) -> bool:
        """Whether only layers before the classifier are trained."""
        return self.body or self.last or self.tune

    @property
    def allows_centres(self) -> bool:
        """Whether most weights may be frozen. The steps of `qat` and the term of `+kure` follow from all of them."""
        return self.base in {"oqfl", "mqat"} and not (self.kure or self.body or self.last or self.all)

    @property
    def learns_steps(self) -> bool:
        """Whether training produces the steps, so that no calibration is needed afterwards."""
        return self.base in {"qat", "oqfl", "mqat"}

    def precisions(self, own: Precision, fleet: Sequence[Precision]) -> tuple[Precision, ...]:
        """The precisions whose profiles a device trains.

        Args:
            own: the device's precision.
            fleet: all precisions in the fleet.
        """
        if self.base == "fp32":
            return (FP32,)
        return tuple(sorted(fleet, key=_width, reverse=True)) if self.base == "mqat" else (own,)


def _width(precision: Precision) -> tuple[int, int]:
    return precision.weight_bits, precision.activation_bits


# --- The weights that train ---
# Which weights a method trains, and the network that their changes belong to (BF-300 to BF-302).
#
# With `+centres`, only the centre of each filter trains, which is a seventh of a ResNet18. That resembles the parallel
# adapters of S.-A. Rebuffi, H. Bilen, A. Vedaldi, "Efficient Parametrization of Multi-domain Deep Neural Networks",
# CVPR 2018, arXiv 1803.10082, but adds nothing to the exported file.
#
# The centres are the weights of a network with 1×1 filters. Updates, steps and sums name that network, so codecs and
# merge rules need not know about frozen weights, and cannot change them.

CENTRES_CAPABILITY: Final = "centres"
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
    return networks.parse(architecture.removesuffix(CENTRES_OPTION) + CENTRES_OPTION)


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
