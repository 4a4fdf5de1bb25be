"""A file that `learn` writes, also while it searches."""

from pathlib import Path

from bitfleet.common.files.formats import ONNX
from bitfleet.common.files.outputs import open_output
from bitfleet.common.terminal import say, say_note
from bitfleet.edge.storage.folder_lock import locked_folder
from bitfleet.errors import as_error
from bitfleet.export.read_back import exported_facts
from bitfleet.model import Model
from bitfleet.protocol.classifier.metadata import LearnedFrom, count_pictures, describe_losses, facts_in
from bitfleet.protocol.operators.mending import mended


class ModelFile:
    """Takes a search's best model so far, unless it has a better one of the same pictures from another call."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._folder = path.resolve().parent
        self._written: dict[str, str] | None = None

    def offer(self, model: Model) -> bool:
        """Return whether the model was written."""
        facts = facts_in(model._onnx)  # noqa: SLF001
        with locked_folder(self._folder):  # so that no other search writes between the check and the write
            present = exported_facts(self._path)
            if present != self._written and _is_as_good(LearnedFrom.parse(present), LearnedFrom.parse(facts)):
                return False
            self._write(model)
        return True

    def replace(self, model: Model) -> None:
        with locked_folder(self._folder):
            self._write(model)

    def _write(self, model: Model) -> None:
        onnx = model._onnx  # noqa: SLF001
        present = exported_facts(self._path)
        is_draft = present == self._written
        with as_error(), open_output(self._path, ONNX, notify=say_note, keeps_earlier=not is_draft) as file:
            file.write(mended(onnx))
        self._written = facts_in(onnx)
        for loss in describe_losses(f"the earlier {self._path}", present, model.classes, count_pictures(self._written)):
            say(loss, label="warning", style="yellow", stderr=True)


def _is_as_good(present: LearnedFrom | None, new: LearnedFrom | None) -> bool:
    if present is None or new is None or present.digest != new.digest or present.validation is None:
        return False
    return present.validation >= (new.validation or 0.0)
