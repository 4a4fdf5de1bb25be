"""The fleet's model as the camera uses it: features of pictures, and the fleet's classifiers."""

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, Self

import numpy as np

from bitfleet.common.memory import release_memory
from bitfleet.datasets.site_pictures import digest_of_labels
from bitfleet.edge.camera.library import Library
from bitfleet.edge.camera.names import FleetClasses
from bitfleet.edge.camera.network import NETWORK_FOLDER
from bitfleet.edge.camera.similarity import alike
from bitfleet.edge.inference.backend import InUse
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.runtime import SLOTS_FILE, file_stamp, model_path, read_slots
from bitfleet.edge.inference.session import (
    PERSONAL_SUFFIX,
    ModelRefused,
    Opener,
    PersonalClassifier,
    class_names_in,
    session_of,
)
from bitfleet.edge.storage import journal
from bitfleet.edge.storage.files import (
    CAMERA_FOLDER,
    HELD_OUT_FILE,
    JOURNAL_FILE,
    MODELS_FOLDER,
    WORK_FOLDER,
    has_digest,
)
from bitfleet.edge.storage.held_out_files import read_if_intact
from bitfleet.protocol.classifier import held_out
from bitfleet.protocol.classifier.class_names import decode_same
from bitfleet.protocol.classifier.confidence import factor_of
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.precision import Float32, UInt8

log = logging.getLogger(__name__)


class Outputs(NamedTuple):
    """The model's result for one picture."""

    features_I: Float32
    logits_O: Float32


class Model(FeatureModel):
    """A model file, which is not loaded until `load` or `share` is called.

    Attributes:
        alike: the distance up to which two pictures show the same (`similarity`).
        titles: the class name of each output; empty for an output without a class.
        factor: what the file's logits were multiplied by, to calibrate them (`protocol.classifier.confidence`).
        has_logits: False if the model runs in the session of another, so that only its features are valid.
    """

    def __init__(self, path: Path, threads: int = 1, opener: Opener = session_of) -> None:
        super().__init__(path, threads, opener)
        self.input_shape = self.network.input_shape
        self.has_logits = False
        self.alike = alike(self.network, self.precision.activation_bits)
        self.titles, self.factor = class_names_in(self.facts, self.network) or (), factor_of(self.facts)

    def load(self) -> Self:
        _ = self.extractor
        self.has_logits = True
        release_memory()
        return self

    def share(self, other: "Model") -> Self:
        """Use the session of a model with the same key. Loading takes seconds and 12 MB more for a moment."""
        self.extractor = other.extractor
        return self

    def run(self, picture_CHW: UInt8) -> Outputs:
        stored_1I, logits_1O = self.extractor.with_logits(picture_CHW[None])
        return Outputs(self.scale.real(stored_1I[0]), logits_1O[0])

    def agents_stamp(self) -> tuple[int, int] | None:
        """Return a value that changes whenever the agent has learned its own classifier again."""
        return file_stamp(self.path.with_suffix(PERSONAL_SUFFIX))

    def agents_classifier(self, library: Library) -> PersonalClassifier | None:
        """Return None unless the agent has learned from exactly the labels that the library has now."""
        own = PersonalClassifier.read(self.path.with_suffix(PERSONAL_SUFFIX))
        is_current = own and own.labelled == digest_of_labels(Path(each.name) for each in library.labelled())
        return own if is_current else None

    def stored(self, features_I: Float32) -> Float32:
        """Undo `scale`."""
        values_I = features_I / self.scale.step + self.scale.zero
        return values_I if self.precision.is_float else np.rint(values_I)


class FleetClassifiers(NamedTuple):
    """A model's encoded held-out classifiers, and how many pictures they were solved from."""

    data: bytes = b""
    pictures: int = 0


class Installed:
    """What the agent has stored in its state folder. `file` replaces the agent's model."""

    def __init__(self, state_dir: Path, file: Path | None = None, threads: int = 1) -> None:
        self._state_dir = state_dir
        self._file = file
        self._threads = threads
        self._backend = InUse.read(state_dir, threads)

    def follow_backend(self) -> bool:
        """Return whether the agent has chosen another provider or thread count, which `open` uses from now on."""
        before = self._backend
        self._backend = InUse.read(self._state_dir, self._threads)
        return self._backend != before

    def paths(self) -> list[Path]:
        """Return the current model, followed by the previous one and the camera's own network."""
        if self._file:
            return [self._file]
        folder = self._state_dir / MODELS_FOLDER
        own = self._state_dir / CAMERA_FOLDER / NETWORK_FOLDER
        slots, _ = read_slots(folder / SLOTS_FILE)
        return [*(model_path(folder, slot.digest) for slot in slots), *sorted(own.glob("*.onnx"))]

    def open(self, path: Path) -> Model:
        """Raises OSError or ModelRefused."""
        if path != self._file and path.exists() and not has_digest(path, path.stem):
            raise ModelRefused("damaged, its SHA-256 does not match its name")
        return Model(path, self._backend.threads, partial(self._backend.open, self._state_dir, log.warning))

    def fleet(self, model: Model) -> tuple[FleetClasses, FleetClassifiers]:
        """Return the fleet's classes, and the model's held-out classifiers if the agent has downloaded them."""
        classes = tuple[str, ...]()
        classifiers = FleetClassifiers()
        with suppress(OSError, journal.JournalError):
            record = journal.load((self._state_dir / JOURNAL_FILE).read_bytes())
            classes = () if self._file else record.classes
            evaluation = record.judgement
            if evaluation is not None and evaluation.model == model.path.stem:
                data = read_if_intact(self._state_dir / WORK_FOLDER / HELD_OUT_FILE, evaluation.held_out)
                classifiers = FleetClassifiers(data, record.fleet_pictures)
        return FleetClasses(classes, model.titles, decode_same(model.facts)), classifiers


def fleet_classifiers(data: bytes, outputs: Sequence[str], facts: Mapping[str, str] | None = None) -> HeldOut | None:
    """Decode the held-out classifiers for the `outputs` of a question (`Names`). None if it has none.

    The classifiers are linear in the labels, so outputs of the same class are added up. `facts` are the model's.
    """
    try:
        found = held_out.decode(data).corrected(facts or {}).only([at for at, name in enumerate(outputs) if name])
    except ProtocolError:
        return None
    if not len(found.labels_K):
        return None
    names_K = np.array([outputs[label] for label in found.labels_K.tolist()])
    first_C = np.sort(np.unique(names_K, return_index=True)[1])
    return found.mixed(found.labels_K[first_C], (names_K[first_C, None] == names_K).astype(np.float32))
