"""Read the metadata of a model file. Its entries are called facts once they have lost their prefix."""

import json
from collections.abc import Mapping
from typing import Final

from bitfleet.protocol.operators import onnx_file

PREFIX: Final = "bitfleet."


def without_prefix(metadata: Mapping[str, str]) -> dict[str, str]:
    """Leave out the entries of other programs."""
    return {key.removeprefix(PREFIX): value for key, value in metadata.items() if key.startswith(PREFIX)}


def facts_in(model: bytes) -> dict[str, str]:
    return without_prefix(onnx_file.metadata(model))


def parse_class_names(facts: Mapping[str, str]) -> tuple[str, ...] | None:
    """Return the outputs' names, if there are any. None if they are malformed."""
    try:
        names = json.loads(facts.get("class_names", "[]"))
    except (ValueError, RecursionError):
        return None
    return tuple(names) if isinstance(names, list) and all(isinstance(name, str) for name in names) else None


def parse_step_and_zero(facts: Mapping[str, str]) -> tuple[float, float]:
    """A real feature is step · (stored − zero). Raises ValueError."""
    step, zero = map(float, facts.get("features", "").split(" "))
    return step, zero
