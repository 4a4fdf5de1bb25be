"""The least confidence at which a model names each class. Below it, the answer is `unknown` (BF-330)."""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from numbers import Real
from typing import Final

from bitfleet.protocol.classifier.metadata import PREFIX
from bitfleet.protocol.operators import onnx_file

THRESHOLDS: Final = "thresholds"
"""The key in a model file's metadata."""

Thresholds = Mapping[str, float]
"""By class name."""


def validate_confidences(given: object) -> dict[str, float]:
    """Return a user's thresholds, without those of 0. Raises ValueError."""
    if not isinstance(given, Mapping) or not all(isinstance(name, str) for name in given):
        raise ValueError("expected a confidence for each class name, such as 0.9 for 'cat'")
    for name, least in given.items():
        if isinstance(least, bool) or not isinstance(least, Real) or not 0 <= float(least) <= 1:
            raise ValueError(f"expected a confidence from 0 to 1 for {name!r}")
    return {name: float(least) for name, least in sorted(given.items()) if least}


def parse(facts: Mapping[str, str]) -> dict[str, float]:
    """Empty if a file has none, or they are malformed."""
    with suppress(KeyError, ValueError, OverflowError, RecursionError):
        return validate_confidences(json.loads(facts[THRESHOLDS]))
    return {}


def of_outputs(facts: Mapping[str, str], names: Sequence[str]) -> tuple[float, ...]:
    """Return a file's threshold for each of these outputs. Empty if it has none."""
    found = parse(facts)
    return tuple(found.get(name, 0.0) for name in names) if found else ()


def as_facts(thresholds: Thresholds) -> dict[str, str]:
    return {THRESHOLDS: json.dumps(thresholds, sort_keys=True)} if thresholds else {}


def replaced_in(model: bytes, thresholds: Thresholds) -> bytes:
    """Return a model file that has only these thresholds."""
    entries = {PREFIX + key: value for key, value in as_facts(thresholds).items()}
    return b"".join([onnx_file.without_metadata(model, {PREFIX + THRESHOLDS}), *onnx_file.metadata_fields(entries)])
