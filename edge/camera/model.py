"""The fleet's model as the camera uses it: features of pictures, the fleet's classifier, and its names for classes."""

from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple, Self

import numpy as np

from edge.camera.similarity import alike
from edge.classifier.feature_model import FeatureModel
from edge.inference.runtime import SLOTS_FILE, model_path, read_slots
from edge.inference.session import ModelRefused, class_names_in
from edge.machine.memory import release_memory
from edge.storage import journal
from edge.storage.files import HELD_OUT_FILE, JOURNAL_FILE, MODELS_FOLDER, WORK_FOLDER, has_digest
from protocol.classifier import held_out
from protocol.classifier.class_names import same_names
from protocol.classifier.confidence import factor_of
from protocol.classifier.held_out import HeldOut
from protocol.errors import ProtocolError
from protocol.model.pooling import roots_of
from protocol.model.precision import Float32, UInt8


class Outputs(NamedTuple):
    """The model's result for one picture. `logits_C` has one value for each of its named classes."""

    features_I: Float32
    logits_C: Float32


class Model(FeatureModel):
    """A model file, which is not loaded until `load` or `share` is called.

    Attributes:
        roots: how many features come before the layout; 0 if there is none (`protocol.model.pooling`).
        alike: the distance up to which two pictures show the same (`similarity`).
        titles: the class name of each output; empty for an output without a class.
        factor: what the file's logits were multiplied by, to calibrate them (`protocol.classifier.confidence`).
        has_logits: False if the model runs in the session of another, so that only its features are valid.
    """

    def __init__(self, path: Path, threads: int = 1) -> None:
        super().__init__(path, threads)
        self.roots, self.input_shape, self.has_logits = roots_of(self.network), self.network.input_shape, False
        self.alike = alike(self.roots, self.precision.activation_bits)
        self.titles, self.factor = class_names_in(self.facts, self.network) or (), factor_of(self.facts)

    def load(self) -> Self:
        _, self.has_logits = self.extractor, True
        release_memory()
        return self

    def share(self, other: "Model") -> Self:
        """Use the session of a model with the same key. Loading takes seconds and 12 MB more for a moment."""
        self.extractor = other.extractor
        return self

    def run(self, picture_CHW: UInt8) -> Outputs:
        stored_1I, logits_1C = self.extractor.with_logits(picture_CHW[None])
        named_C = np.flatnonzero([bool(title) for title in self.titles[: logits_1C.shape[1]]])  # see `has_logits`
        return Outputs(self.scale.real(stored_1I[0]), logits_1C[0, named_C])

    def stored(self, features_I: Float32) -> Float32:
        """Undo `scale`."""
        values_I = features_I / self.scale.step + self.scale.zero
        return values_I if self.precision.is_float else np.rint(values_I)


@dataclass(frozen=True)
class Names:
    """Maps folder names to the names that the fleet shows, which an operator may have changed.

    Attributes:
        known: every name that the fleet has had for a class, in the order of the model's outputs.
        titles: the current name of each output.
    """

    known: tuple[str, ...] = ()
    titles: tuple[str, ...] = ()

    def title(self, name: str) -> str:
        for names in (self.titles, self.known[: len(self.titles)]):
            if (at := same_names((name,), names).get(name)) is not None:
                return self.titles[at] or name
        return name

    def original(self, title: str) -> str:
        """Return the name that a class had first, which stays the same when the fleet renames it."""
        return dict(zip(self.titles, self.known, strict=False)).get(title, title)


class Installed:
    """What the agent has stored in its state folder. `file` replaces the agent's model."""

    def __init__(self, state_dir: Path, file: Path | None = None, threads: int = 1) -> None:
        self._state_dir, self._file, self._threads = state_dir, file, threads

    def paths(self) -> list[Path]:
        """Return the current model, followed by the previous one."""
        folder = self._state_dir / MODELS_FOLDER
        slots, _ = read_slots(folder / SLOTS_FILE)
        return [self._file] if self._file else [model_path(folder, slot.digest) for slot in slots]

    def open(self, path: Path) -> Model:
        """Raises OSError or ModelRefused."""
        if path != self._file and path.exists() and not has_digest(path, path.stem):
            raise ModelRefused("damaged, its SHA-256 does not match its name")
        return Model(path, self._threads)

    def fleet(self, model: Model) -> tuple[Names, bytes]:
        """Return the fleet's names, and the model's encoded held-out classifiers if the agent has downloaded them."""
        classes, data = tuple[str, ...](), b""
        with suppress(OSError, journal.JournalError):
            record = journal.load((self._state_dir / JOURNAL_FILE).read_bytes())
            classes, evaluation = () if self._file else record.classes, record.judgement
            if evaluation is not None and evaluation.model == model.path.stem:
                found = (self._state_dir / WORK_FOLDER / HELD_OUT_FILE).read_bytes()
                data = found if sha256(found).hexdigest() == evaluation.held_out else b""
        return Names(classes, model.titles), data


def fleet_classifiers(data: bytes, titles: tuple[str, ...]) -> HeldOut | None:
    """Decode held-out classifiers. Returns None if there are none, or if they do not fit the model's classes."""
    try:
        found = held_out.decode(data)
    except ProtocolError:
        return None
    return found if all(label < len(titles) and titles[label] for label in found.labels_K.tolist()) else None
