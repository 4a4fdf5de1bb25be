"""A rung is a precision and an input size, such as `W4A4@128`. A plain precision has the network's own size."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from bitfleet.protocol import networks
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.networks.spec import MAX_EDGE, MIN_EDGE

CAPABILITY: Final = "rungs"
"""A device that runs and scores rungs, and knows `resnet18-layout`, lists this among its codecs."""
LISTED_FAMILIES: Final = tuple(
    each.family.name for each in networks.PRETRAINED.values() if each is not networks.DEFAULT_NETWORK
)
"""A device lists those of these families that it knows among its codecs."""
LEAST_UNTRAINED_BITS: Final = 4
DEFAULT_RUNG_COUNT: Final = len(networks.DEFAULT_NETWORK.ladder)
"""Rungs in use learn each label in turn, so a cache that holds fewer of them than this may miss every time."""


@dataclass(frozen=True, slots=True)
class Resized(Precision):
    """A precision for pictures that are `pixels` wide."""

    pixels: int

    def __str__(self) -> str:
        return f"{precision_of(self)}@{self.pixels}"


def parse_rung(name: str) -> Precision:
    """Read `W4A4@128` or a plain precision.

    Raises:
        Unsupported: there is no such precision or size.
    """
    first, has_size, size = name.partition("@")
    precision = Precision.parse(first)
    if not has_size:
        return precision
    if not (size.isascii() and size.isdigit() and len(size) < 6 and MIN_EDGE <= int(size) <= MAX_EDGE):
        raise Unsupported(f"rung {name[:32]!r}: expected a width of {MIN_EDGE} to {MAX_EDGE} pixels, as in W4A4@128")
    return Resized(precision.weight_bits, precision.activation_bits, int(size))


def precision_of(rung: Precision) -> Precision:
    return Precision(rung.weight_bits, rung.activation_bits)


def network_of(rung: Precision, network: Architecture) -> Architecture:
    """Return the network at a rung's input size. The aspect ratio is kept."""
    if not isinstance(rung, Resized):
        return network
    channels, height, width = network.input_shape
    shape = channels, max(MIN_EDGE, round(height * rung.pixels / width)), rung.pixels
    return networks.variant(network, input_shape=shape)


def at_four_bits(rung: Precision) -> Precision:
    """Return the rung with four-bit weights that has the same activations and size."""
    return replace(rung, weight_bits=4)


def needs_training(rung: Precision) -> bool:
    """Whether a rung's weights have so few bits that a pretrained network is poor until it is trained with them."""
    return rung.weight_bits < LEAST_UNTRAINED_BITS


# --- Names ---
# A rung at the network's own size is stored as `W8A8`. People read, and may type, `W8A8@224`.

TYPED_PATTERN: Final = "([Ff][Pp]32|[Ww][0-9]{1,2}[Aa][0-9]{1,2})(@[0-9]{1,5})?"
"""The shape of a typed rung, for the API's schema. `parse_typed` also checks the numbers."""

RungNamer = Callable[[str], str]
"""Turns a rung's stored name into the one that people read. `str` leaves it as it is."""


def with_pixels(rung: str, network: Architecture) -> str:
    """Add the network's size to a stored name that has none. `fp32` and the empty name stay as they are."""
    if rung in {"", str(FP32)} or "@" in rung:
        return rung
    return f"{rung}@{network.input_shape[-1]}"


def parse_typed(typed: str) -> Precision:
    """Read a rung as people type it, in either case. Raises Unsupported."""
    name = typed.strip()
    if name.lower().startswith(str(FP32)):
        return parse_rung(name.lower())
    return parse_rung(name.upper() if name.startswith(("w", "W")) else name)


def typed_precision(typed: str) -> Precision:
    """Like `parse_typed`, where the input size is already given. Raises Unsupported."""
    rung = parse_typed(typed)
    if isinstance(rung, Resized):
        raise Unsupported(f"precision {typed!r}: expected no input size here, as in {precision_of(rung)}")
    return rung


def stored_name(typed: str, network: Architecture) -> str:
    """Return the stored name of a typed rung. Other text is returned as it is, for the caller's own message."""
    try:
        return str(parse_typed(typed)).removesuffix(f"@{network.input_shape[-1]}")
    except Unsupported:
        return typed


def network_name(network: Architecture) -> str:
    pretrained = networks.pretrained_of(network.spec)
    return pretrained.name if pretrained else network.spec.partition(":")[0]


def network_title(network: Architecture) -> str:
    pretrained = networks.pretrained_of(network.spec)
    return pretrained.title if pretrained else network.spec.partition(":")[0]


def model_name(rung: str, network: Architecture) -> str:
    """Return a name such as `ResNet18 W8A8@224`."""
    return f"{network_title(network)} {with_pixels(rung, network)}"
