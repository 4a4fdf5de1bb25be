"""The network as the camera uses it: where it comes from, its outputs, and the features of the library's pictures."""

import logging
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt

from bitfleet.common.memory import release_memory
from bitfleet.datasets import DataError
from bitfleet.datasets.picture_file import read_picture
from bitfleet.datasets.site_pictures import digest_of_labels
from bitfleet.datasets.stamps import STAMP_BYTES
from bitfleet.edge.camera.library import Library, Picture
from bitfleet.edge.camera.names import FleetClasses
from bitfleet.edge.camera.similarity import ALIKE, alike, appearance
from bitfleet.edge.inference.backend import InUse
from bitfleet.edge.inference.classifier.feature_cache import FeatureCache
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
from bitfleet.protocol.classifier import held_out, thresholds
from bitfleet.protocol.classifier.class_names import decode_same
from bitfleet.protocol.classifier.confidence import factor_of
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.precision import Float32, UInt8
from bitfleet.protocol.networks import PRETRAINED
from bitfleet.protocol.text import printable

log = logging.getLogger(__name__)


# --- The network of a camera without a fleet ---
#
# A child process quantizes it as a new fleet would. That takes the aggregator's libraries and 400 MB for a moment,
# neither of which the camera process may keep.

NETWORK_FOLDER: Final = "network"
"""In the camera's folder. The file in it is named after its SHA-256, like the agent's models."""
FETCH_RETRY_S: Final = (10.0, 30.0, 120.0, 600.0)
"""The pauses after failures. The last one repeats."""
FETCHING: Final = "fetching and preparing the network, once; this takes a few seconds, or minutes on a small board"
NO_EXTRA: Final = "without a fleet, a camera needs the extra 'local-fleet': install it, join a fleet, or give --model"
FETCH_COMMAND: Final = (sys.executable, "-P", "-m", "bitfleet.camera_network")


class Fetcher:
    """Call `step` for as long as there is no model or it `replaces` the one in use, and `stop` afterwards."""

    def __init__(self, folder: Path, network: str = "") -> None:
        self._network = network
        self._folder = folder / NETWORK_FOLDER
        self._problem = ""
        self._child: subprocess.Popen[bytes] | None = None
        self._failures = 0
        self._due_s = float("-inf")

    def replaces(self, file: Path, spec: str) -> bool:
        """Whether a model is the camera's own, and not of the network that was asked for."""
        return bool(self._network) and file.parent == self._folder and not PRETRAINED[self._network].has_spec(spec)

    def step(self, now_s: float) -> str:
        """Start or check the child, and return what to tell the owner."""
        if self._child is None and now_s >= self._due_s:
            self._due_s = now_s + FETCH_RETRY_S[-1]
            self._problem = self._start() or self._problem or FETCHING
        elif self._child is not None and self._child.poll() is not None:
            said = self._child.communicate()[0].decode(errors="replace").strip()
            code = self._child.returncode
            reason = printable(said) or "its process was killed, probably for lack of memory"
            self._problem = f"cannot fetch the network: {reason}" if code else FETCHING
            self._child, self._due_s = None, now_s + FETCH_RETRY_S[min(self._failures, len(FETCH_RETRY_S) - 1)]
            self._failures += 1
        return self._problem

    def _start(self) -> str:
        if not all(map(find_spec, ("bitfleet.camera_network", "huggingface_hub", "onnx", "sqlalchemy"))):
            return NO_EXTRA
        command = *FETCH_COMMAND, self._folder, self._network
        try:
            # In its own session it does not get the terminal's Ctrl-C, which would interrupt it twice with `stop`.
            self._child = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True
            )
        except OSError as error:
            return f"cannot fetch the network: {error.strerror}"
        return ""

    def stop(self) -> None:
        if self._child is not None:
            with self._child, suppress(ProcessLookupError):
                self._child.terminate()
        self._child = None
        self._problem = ""
        self._failures = 0
        self._due_s = float("-inf")


# --- Models ---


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
        pinned_classifier: the agent's own classifier of a pinned model, which replaces the file's logits.
    """

    def __init__(self, path: Path, threads: int = 1, opener: Opener = session_of) -> None:
        super().__init__(path, threads, opener)
        self.input_shape = self.network.input_shape
        self.has_logits = False
        self.pinned_classifier: PersonalClassifier | None = None
        self.alike = alike(self.network, self.precision.activation_bits)
        self.titles, self.factor = class_names_in(self.facts, self.network) or (), factor_of(self.facts)
        self._least_O = thresholds.of_outputs(self.facts, self.titles)

    def thresholds_of(self, outputs: Sequence[str]) -> dict[str, float]:
        """Return the file's thresholds, by the camera's names for its outputs. A merged class gets the highest."""
        return {name: least for least, name in sorted(zip(self._least_O, outputs, strict=False))}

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
        if self.pinned_classifier is not None:
            self.pinned_classifier.replace_in(logits_1O, stored_1I)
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


class PinnedModel(NamedTuple):
    """A model that the camera must run as it is. `own_stamp` changes if the agent repairs its own classifier."""

    path: Path
    version: int
    own_stamp: tuple[int, int] | None

    @property
    def note(self) -> str:
        return f"The fleet has pinned this camera to model version {self.version}. New labels go into later versions."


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

    def pin(self) -> PinnedModel | None:
        folder = self._state_dir / MODELS_FOLDER
        slots, _ = read_slots(folder / SLOTS_FILE)
        if self._file or not (slots and slots[0].is_pinned):
            return None
        path = model_path(folder, slots[0].digest)
        return PinnedModel(path, slots[0].version, file_stamp(path.with_suffix(PERSONAL_SUFFIX)))

    def paths(self) -> list[Path]:
        """Return the current model. Unless it is pinned, the previous one and the camera's own network follow."""
        if self._file:
            return [self._file]
        folder = self._state_dir / MODELS_FOLDER
        own = self._state_dir / CAMERA_FOLDER / NETWORK_FOLDER
        if pin := self.pin():
            return [pin.path]
        slots, _ = read_slots(folder / SLOTS_FILE)
        return [*(model_path(folder, slot.digest) for slot in slots), *sorted(own.glob("*.onnx"))]

    def open(self, path: Path) -> Model:
        """Raises OSError or ModelRefused."""
        if path != self._file and path.exists() and not has_digest(path, path.stem):
            raise ModelRefused("damaged, its SHA-256 does not match its name")
        model = Model(path, self._backend.threads, partial(self._backend.open, self._state_dir, log.warning))
        if self.pin():
            model.pinned_classifier = PersonalClassifier.read(path.with_suffix(PERSONAL_SUFFIX))
        return model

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


# --- Features ---
# The features of the library's pictures, in the cache that the agent uses too (`feature_cache`).

TIDY_EVERY: Final = 100
"""New pictures between two removals of those that are gone."""


class LibraryFeatures:
    """Each picture's features for one backbone. One thread writes, and any may read."""

    def __init__(self, state_dir: Path, model: Model | None = None) -> None:
        self.key, self.roots, self.alike = (model.key, model.roots, model.alike) if model else (b"", 0, ALIKE)
        self._scale = model.scale if model else None
        self._record = model.record if model else None
        self._cache = None
        self._added = 0
        self._failed: set[str] = set()
        if model is not None:
            with suppress(OSError):  # on a full card, the camera answers with the fleet's classifier
                (state_dir / CAMERA_FOLDER).mkdir(parents=True, exist_ok=True)
                (state_dir / CAMERA_FOLDER / "features").unlink(missing_ok=True)  # the cache of earlier releases
                self._cache = FeatureCache(state_dir / CAMERA_FOLDER, model, state_dir / WORK_FOLDER)

    @property
    def is_open(self) -> bool:
        return self._cache is not None and self._cache.is_intact

    def missing(self, pictures: Sequence[Picture]) -> list[Picture]:
        if self._cache is None:
            return []
        return [each for each in pictures if _stamp(each) not in self._cache.rows and each.stamp not in self._failed]

    def compute(self, folder: Path, picture: Picture, model: Model) -> None:
        """Read the file as the agent does, so that the two can share its features."""
        try:
            self.put(picture, read_picture(folder / picture.name, model.input_shape), model)
        except DataError:
            if (folder / picture.name).exists():  # otherwise it has just been labelled
                self._failed.add(picture.stamp)

    def put(self, picture: Picture, picture_CHW: UInt8, model: Model, features_I: Float32 | None = None) -> None:
        """Add a picture. `features_I` are those of the frame that it was saved from."""
        similar_1I = None if features_I is None else model.stored(features_I)[None]
        try:
            if self._cache is not None:
                self._cache.add([_stamp(picture)], picture_CHW[None], model, similar_1I)
                self._added += 1
        except OSError:
            self._failed.add(picture.stamp)

    def records(self, pictures: Sequence[Picture]) -> tuple[list[Picture], npt.NDArray[Any]]:
        """Return the pictures whose features are known, with their records (`FeatureModel.record`)."""
        if self._cache is None:
            return [], np.empty(0, self._record)
        known, records = self._cache.find([_stamp(each) for each in pictures])
        return [pictures[at] for at in known], records

    def of(self, pictures: Sequence[Picture]) -> tuple[list[Picture], Float32]:
        """Like `records`, but with their features float32[N, I]."""
        if self._scale is None:
            return [], np.empty((0, 0), np.float32)
        known, records = self.records(pictures)
        return known, self._scale.real(records["values"])

    def appearances(self, pictures: Sequence[Picture]) -> tuple[list[Picture], Float32]:
        """Like `of`, but for comparing pictures with each other."""
        known, x_NI = self.of(pictures)
        return known, appearance(x_NI, self.roots)

    @property
    def needs_tidying(self) -> bool:
        return self._added >= TIDY_EVERY

    def tidy(self, pictures: Collection[Picture]) -> None:
        """Forget all other pictures, and give those that have failed another try."""
        self._added = 0
        self._failed = set()
        with suppress(OSError):
            if self._cache is not None:
                self._cache.forget_all_but({_stamp(each) for each in pictures})


def _stamp(picture: Picture) -> bytes:
    return sha256(picture.stamp.encode(errors="surrogateescape")).digest()[:STAMP_BYTES]
