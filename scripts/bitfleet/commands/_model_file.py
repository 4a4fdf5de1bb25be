"""A file that `learn` writes, also while it searches, and the copy of the model that was in it before."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from aggregator.errors import StartError
from aggregator.pretrained._own_model import OwnModel
from bitfleet.errors import as_error
from bitfleet.local._start_model import losses
from bitfleet.model import Model
from edge.storage._earlier import keep_earlier
from edge.storage._folder_lock import locked_folder
from export._read_back import exported_facts
from protocol.classifier._learned import LearnedFrom
from protocol.classifier._metadata import facts_in
from protocol.cli.terminal import say, say_note


class ModelFile:
    """Takes a search's best model so far, unless it has a better one of the same pictures from another call."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._written: dict[str, str] | None = None

    def offer(self, model: Model) -> bool:
        """Return whether the model was written."""
        facts = facts_in(model._onnx)  # noqa: SLF001
        with locked_folder(self._path.parent):  # so that no other search writes between the check and the write
            present = exported_facts(self._path)
            if present != self._written and _is_as_good(LearnedFrom.parse(present), LearnedFrom.parse(facts)):
                return False
            self._write(model)
        return True

    def replace(self, model: Model) -> None:
        with locked_folder(self._path.parent):
            self._write(model)

    def _write(self, model: Model) -> None:
        onnx = model._onnx  # noqa: SLF001
        with as_error():
            is_own = exported_facts(self._path) == self._written
            if self._path.is_file() and not is_own and self._path.read_bytes() != onnx:
                self._keep_earlier(model)
        model.export(self._path)
        self._written = facts_in(onnx)

    def _keep_earlier(self, model: Model) -> None:
        present = _own_model(self._path)
        copy = keep_earlier(self._path, say_note, lambda older: _supersedes(present, _own_model(older)))
        if copy and (earlier := _own_model(copy)):
            for loss in losses(earlier, model.classes, _pictures(facts_in(model._onnx))):  # noqa: SLF001
                say(loss, label="warning", style="yellow", stderr=True)


def _own_model(file: Path) -> OwnModel | None:
    """None for a file of another program, or a damaged one."""
    with suppress(StartError):
        return OwnModel.described(file)
    return None


def _supersedes(newer: OwnModel | None, older: OwnModel | None) -> bool:
    """Whether a model has the classes of another, about as many pictures, and fine-tuning if that has it."""
    if newer is None or older is None or (older.is_fine_tuned and not newer.is_fine_tuned):
        return False
    return not any(losses(older, newer.classes, _pictures(newer.facts)))


def _pictures(facts: Mapping[str, str]) -> int:
    learned = LearnedFrom.parse(facts)
    return sum(learned.pictures.values()) if learned else 0


def _is_as_good(present: LearnedFrom | None, new: LearnedFrom | None) -> bool:
    if present is None or new is None or present.digest != new.digest or present.validation is None:
        return False
    return present.validation >= (new.validation or 0.0)
