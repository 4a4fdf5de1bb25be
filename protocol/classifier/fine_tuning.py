"""Whether the layers of a file with a pretrained backbone were fine-tuned, according to its metadata."""

from collections.abc import Mapping
from typing import Final

START_FINE_TUNED: Final = "start_fine_tuned"
"""In a file's metadata: its fleet began with layers that were already trained, on pictures that it does not know."""


def is_fine_tuned(facts: Mapping[str, str]) -> bool:
    return "trained" in facts or START_FINE_TUNED in facts


def describe_layers(facts: Mapping[str, str]) -> str:
    if "trained" in facts:
        return "fine-tuned"
    if START_FINE_TUNED in facts:
        return "from a fine-tuned start model, and not fine-tuned since"
    return "pretrained, not fine-tuned; only the classifier was fitted"
