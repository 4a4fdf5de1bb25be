"""The file that `learn` writes while it searches."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from bitfleet.model import Model
from export._learned import LearnedFrom
from export._read_back import exported_facts
from protocol.classifier._metadata import facts_in


class ModelFile:
    """Takes a search's best model so far, unless it has a better one of the same pictures from another call."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._written: dict[str, str] | None = None

    def offer(self, model: Model) -> bool:
        """Return whether the model was written."""
        facts = facts_in(model._onnx)  # noqa: SLF001
        with _locked(self._path.parent):
            present = exported_facts(self._path)
            if present != self._written and _is_as_good(LearnedFrom.parse(present), LearnedFrom.parse(facts)):
                return False
            model.export(self._path)
        self._written = facts
        return True

    def replace(self, model: Model) -> None:
        with _locked(self._path.parent):
            model.export(self._path)


def _is_as_good(present: LearnedFrom | None, new: LearnedFrom | None) -> bool:
    if present is None or new is None or present.digest != new.digest or present.validation is None:
        return False
    return present.validation >= (new.validation or 0.0)


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Keep another search from writing between this one's check and its own write, if the folder can be locked."""
    descriptor = None
    with suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
    try:
        yield
    finally:
        if descriptor is not None:
            os.close(descriptor)
