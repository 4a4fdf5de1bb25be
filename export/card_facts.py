"""Metadata for model cards: where a file's weights come from, and how accurate a fleet has found it."""

import json
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Final

PRETRAINED: Final = "pretrained"
PRETRAINED_LICENCE: Final = "pretrained_licence"
FLEET_ACCURACY: Final = "fleet_accuracy"
FLEET_VALIDATION: Final = "fleet_validation"
"""How that accuracy was measured, in words."""
FLEET_RECORD: Final = "fleet_record"
"""That accuracy with its range and basis, as the JSON of the HTTP API."""
FLEET_AGE: Final = "fleet_age"
"""Why the model was not current when it was exported, in words."""
FLEET_UNTRAINED_SITES: Final = "fleet_untrained_sites"
"""The number of devices that use the model, and whose pictures did not fine-tune it."""
SYNTHETIC: Final = "synthetic"
"""The value of `moments` after a calibration without real pictures."""
INDEX: Final = "devices.json"


def from_index(folder: Path, model: bytes) -> dict[str, str]:
    """Return what a folder's index adds to a file's metadata. Devices measure a file only after it was written."""
    try:
        facts = json.loads((folder / INDEX).read_bytes())["metadata"][sha256(model).hexdigest()]
        return {key: value for key, value in facts.items() if isinstance(value, str)}
    except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return {}


def accuracy_text(facts: Mapping[str, str]) -> str:
    """Return the accuracy as the fleet shows it. Empty if the metadata lacks it, or is malformed."""
    try:
        return str(json.loads(facts[FLEET_RECORD])["text"])
    except (ValueError, LookupError, TypeError, RecursionError):
        return ""
