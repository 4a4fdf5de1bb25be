"""A rung at the network's own size is stored as `W8A8`. People read, and may type, `W8A8@224`."""

from collections.abc import Callable
from typing import Final

from bitfleet.protocol import networks
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.model.rungs import Resized, parse_rung, precision_of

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
