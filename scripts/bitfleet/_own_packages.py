"""Finds bitfleet's other packages without importing them."""

from importlib.util import find_spec
from pathlib import Path
from typing import Final

_MARKERS: Final = {
    "protocol": "SPEC.md",
    "export": "source_version.py",
    "edge": "cores.py",
    "aggregator": "stepping.py",
}
"""A file by which each of our packages is recognized."""


def hiding_file(*packages: str) -> str:
    """Say which of the user's files hides one of these packages of ours. Empty if none does.

    Our packages have common names, and Python prefers a file of such a name next to the user's script.
    """
    for name in packages:
        if (spec := find_spec(name)) is None:
            continue  # importing it says so
        place = Path(spec.origin or next(iter(spec.submodule_search_locations or ())))
        if place.name != "__init__.py" or not place.with_name(_MARKERS[name]).exists():
            return f"{place} hides bitfleet's package '{name}': rename it, or move it to another folder"
    return ""


def is_agent_only() -> bool:
    """Whether this is the agent's package or image, which has neither the aggregator nor the exporter."""
    return find_spec("aggregator") is None
