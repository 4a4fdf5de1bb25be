"""The one exception that users of the package need to catch."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Final

_EXPECTED: Final = {
    "aggregator.errors": ("AggregatorError", "CommandRefused"),
    "edge.config": ("ConfigError",),
    "edge.data.dataset": ("DataError",),
    "edge.daemon.tasks": ("TaskDeclined",),
    "edge.inference.runtime": ("NoModel",),
    "edge.inference.session": ("InferenceFailed", "ModelRefused"),
    "edge.training.task": ("TrainerError",),
    "export.errors": ("ExportError",),
    "protocol.errors": ("ProtocolError",),
    "bitfleet.package.wheels": ("PackageError",),
}
"""Errors whose message is enough for the user, by module. A module that is not loaded has raised nothing."""
_MARKERS: Final = {
    "protocol": "SPEC.md",
    "export": "source_version.py",
    "edge": "camera_config.py",
    "aggregator": "beacon.py",
}
"""A file by which each of our packages is recognized."""


class Error(Exception):
    """Something that was asked for cannot be done. The message gives the cause and the remedy."""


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


@contextmanager
def as_error() -> Iterator[None]:
    """Raise the expected errors of all packages as `Error`. Anything else is a bug and keeps its type."""
    try:
        yield
    except Exception as error:
        if not (message := _message_of(error)):
            raise
        raise Error(message) from error


def _message_of(error: Exception) -> str:
    messages = import_module("aggregator.errors")  # not earlier: `bitfleet` first checks that the package is ours
    kinds = (getattr(sys.modules[at], name) for at, names in _EXPECTED.items() if at in sys.modules for name in names)
    return messages.sentence(error) if isinstance(error, (OSError, *kinds)) else messages.storage_failure(error)
