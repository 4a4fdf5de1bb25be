"""Small records in the state folder, whose loss only makes a device more cautious."""

import json
import math
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from bitfleet.common.files.writing import write_atomic
from bitfleet.protocol.stored import from_stored

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

Numbers = TypeVar("Numbers", bound="DataclassInstance")


def load(path: Path, kind: type[Numbers]) -> Numbers | None:
    """Read a record of numbers and flags. None if it is missing or damaged."""
    with suppress(OSError, ValueError, TypeError, AttributeError, OverflowError):
        values = json.loads(path.read_bytes())
        if all(map(math.isfinite, values.values())):
            return from_stored(kind, values)
    return None


def save(path: Path, record: "DataclassInstance") -> None:
    """Write a record, unless the disk is full or read-only."""
    with suppress(OSError):
        write_atomic(path, json.dumps(asdict(record)).encode())
