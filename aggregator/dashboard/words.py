"""Formats figures and states for the page: three digits and a unit, or a dash for unknown values."""

from typing import Final

from bitfleet.aggregator.dashboard.parts import NOTHING
from bitfleet.common.number_formats import energy_text, figure, size
from bitfleet.protocol.model.rungs import Resized, parse_rung

__all__ = ["NOTHING", "figure", "joules", "percent", "ratio", "seconds", "size"]

MJ: Final = 1e-3

ANSWERS: Final = {
    "accepted": "accepted",
    "uploading": "sending",
    "offered": "pending",
    "declined": "declined",
    "refused": "rejected",
    "missed": "missed",
}
"""Labels for the states of an offer, in display order."""


def weights(precision: str) -> str:
    """How many bits the weights have at a precision like `W4A8`."""
    return f"{bits_of(precision)} weights"


def bits_and_pixels(name: str) -> str:
    """Name what sets a rung apart from the top one, which has eight bits."""
    rung = parse_rung(name)
    if not isinstance(rung, Resized):
        return weights(name)
    return f"{rung.pixels} pixels" if rung.weight_bits == 8 else f"{rung.pixels} pixels and {weights(name)}"


def bits_of(precision: str) -> str:
    return f"{parse_rung(precision).weight_bits}-bit"


def joules(energy_mj: float | None) -> str:
    return NOTHING if energy_mj is None else energy_text(MJ * energy_mj)


def percent(part: float | None) -> str:
    return NOTHING if part is None else f"{part:.1%}"


def ratio(sent: int, fp32: int) -> str:
    return f"1/{fp32 / sent:.3g}" if sent else NOTHING


def seconds(span_s: float) -> str:
    span_s = max(span_s, 0.0)
    for unit, length_s in (("d", 86400), ("h", 3600), ("min", 60)):
        if span_s >= 2 * length_s:
            return f"{span_s / length_s:.0f} {unit}"
    return f"{span_s:.0f} s" if span_s >= 10 else f"{span_s:.2g} s"
