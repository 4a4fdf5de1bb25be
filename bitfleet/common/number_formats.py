"""How counts, durations, shares, sizes and energies are shown to people."""

from collections.abc import Sequence
from typing import Final

_BYTES: Final = ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB"), (1.0, "B"))
_JOULES: Final = ((1e6, "MJ"), (1e3, "kJ"), (1.0, "J"), (1e-3, "mJ"), (1e-6, "µJ"))


def plural(count: int, noun: str) -> str:
    """Format a count with its noun: `1 epoch`, `2 epochs`."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def span(seconds: float) -> str:
    """Format a duration, rounded down, in the largest unit that fits at least twice: `47 s`, `90 min`, `3 d`."""
    whole_s = max(0, int(seconds))
    for unit, length_s in (("d", 86400), ("h", 3600), ("min", 60)):
        if whole_s >= 2 * length_s:
            return f"{whole_s // length_s} {unit}"
    return f"{whole_s} s"


def figure(value: float, digits: int = 3) -> str:
    """Format a value with `digits` significant digits, or as an integer from 1,000 up."""
    return f"{value:,.0f}" if value >= 999.5 else f"{value:.{digits}g}"


def percent(share: float | None) -> str:
    return "" if share is None else f"{share:.1%}"


def size(count: int) -> str:
    """Format a number of bytes: `512 B`, `1.25 MB`."""
    return _with_unit(count, _BYTES)


def energy_text(joules: float) -> str:
    """Format an energy: `37 mJ`, `1.25 kJ`."""
    return _with_unit(joules, _JOULES) if joules else "0 J"


def _with_unit(value: float, units: Sequence[tuple[float, str]]) -> str:
    rounded = float(f"{value:.3g}")  # before the unit is chosen, so that 999,600 bytes are 1 MB
    scale, unit = next(((scale, unit) for scale, unit in units if rounded >= scale), units[-1])
    return f"{figure(rounded / scale)} {unit}"
