"""The rule for a file that a command is about to replace.

Work is kept beside the new file: a table that somebody has edited, and any model that is not an export. The rest can be
made again. `edge.storage._earlier` and `export.files` make the copies.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from typing import Final

from protocol.classifier._metadata import facts_in
from protocol.errors import ProtocolError

LEARNED_ACCURACY: Final = "learned_accuracy"
"""The key of the metadata in which `learn` stores an `Accuracy`, as JSON. No export has it."""


def copy_names(stem: str, suffix: str) -> Iterator[str]:
    """Yield `model.earlier.onnx`, `model.earlier-2.onnx`, and so on."""
    yield f"{stem}.earlier{suffix}"
    yield from (f"{stem}.earlier-{number}{suffix}" for number in count(2))


def is_copy_name(name: str, stem: str, suffix: str) -> bool:
    return re.fullmatch(rf"{re.escape(stem)}\.earlier(-\d+)?{re.escape(suffix)}", name) is not None


def is_export(model: bytes) -> bool:
    """Whether an ONNX file can be made again from a fleet or from weights."""
    with suppress(LookupError, ValueError, ProtocolError):
        facts = facts_in(model)
        return "architecture" in facts and LEARNED_ACCURACY not in facts
    return False


def kept_note(file: object, copy: object) -> str:
    return f"the earlier {file} is kept as {copy}"
