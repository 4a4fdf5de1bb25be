"""The fleet's model as the camera uses it: features of pictures, the fleet's classifier, and its names for classes."""

import json
from contextlib import suppress
from dataclasses import dataclass
from hashlib import file_digest, sha256
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Any, Final, NamedTuple, Self, cast

import numpy as np

from edge.camera.similarity import alike
from edge.inference.runtime import SLOTS_FILE, model_path, read_slots
from edge.inference.session import INPUT_NAME, OUTPUT_NAME, ModelRefused, class_names_in, identify, session_of
from edge.machine.memory import release_memory
from edge.storage.files import JOURNAL_FILE, MODELS_FOLDER, WORK_FOLDER
from protocol import held_out
from protocol.class_names import same_names
from protocol.errors import ProtocolError
from protocol.feature_sums import FOLDS, HELD_OUT_FOLDS
from protocol.held_out import HeldOut
from protocol.operators.onnx_file import FLOAT, UINT8, metadata, with_output
from protocol.pooling import roots_of
from protocol.precision import Float32, UInt8

HELD_OUT_FILE: Final = "held_out"


class Outputs(NamedTuple):
    """The model's result for one picture. `logits_C` has one value for each of its named classes."""

    features_I: Float32
    logits_C: Float32


class Model:
    """A model file. Only its metadata is read until `load` or `share` is called. Raises OSError or ModelRefused.

    Attributes:
        key: the same for all files that compute the same features.
        roots: how many features come before the layout; 0 if there is none (`protocol.pooling`).
        alike: the distance up to which two pictures show the same (`similarity`).
        titles: the class name of each output; empty for an output without a class.
        folds: how many folds can be used for evaluation. The backbone may have been trained on the others.
        has_logits: False if the model runs in the session of another, so that only its features are valid.
    """

    def __init__(self, path: Path) -> None:
        self.path, self.has_logits = path, False
        try:
            with path.open("rb") as file:
                said = metadata(cast("bytes", mmap(file.fileno(), 0, access=ACCESS_READ)))
            said = {name.removeprefix("bitfleet."): value for name, value in said.items()}
            network, precision = identify(said)
            self._step, self._zero = map(np.float32, said["features"].split())
        except (ValueError, LookupError) as error:
            raise ModelRefused("expected an ONNX file that bitfleet-export wrote") from error
        self.roots = roots_of(network)
        self.alike = alike(self.roots, precision.activation_bits)
        spec = network.input_shape if self.roots else network.spec  # with a layout, a new class changes the spec
        self.key = f"{said.get('backbone') or (path, path.stat().st_mtime_ns)} {precision} {spec}"
        self.input_shape, self.titles = network.input_shape, class_names_in(said, network) or ()
        self.folds = HELD_OUT_FOLDS if "trained" in said else FOLDS
        self._name, self._kind = network.at(precision).layers[-1].inputs[0], FLOAT if precision.is_float else UINT8
        self._session: Any = None

    def load(self, threads: int = 1) -> Self:
        self._session = session_of(with_output(self.path.read_bytes(), self._name, self._kind), threads)
        self._session.disable_fallback()
        vars(self._session).pop("_model_bytes", None)  # 11 MB that only a fallback to another provider needs
        self.has_logits = True
        release_memory()
        return self

    def share(self, other: "Model") -> Self:
        """Use the session of a model with the same key. Loading takes seconds and 12 MB more for a moment."""
        self._session = other._session  # noqa: SLF001 (the same class)
        return self

    def run(self, picture_CHW: UInt8) -> Outputs:
        stored, logits_NC = self._session.run([self._name, OUTPUT_NAME], {INPUT_NAME: picture_CHW[None]})
        named_C = np.flatnonzero([bool(title) for title in self.titles[: logits_NC.shape[1]]])  # see `has_logits`
        return Outputs((stored.reshape(-1).astype(np.float32) - self._zero) * self._step, logits_NC[0, named_C])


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

    def __init__(self, state_dir: Path, file: Path | None = None) -> None:
        self._state_dir, self._file = state_dir, file

    def paths(self) -> list[Path]:
        """Return the current model, followed by the previous one."""
        folder = self._state_dir / MODELS_FOLDER
        slots, _ = read_slots(folder / SLOTS_FILE)
        return [self._file] if self._file else [model_path(folder, slot.digest) for slot in slots]

    def open(self, path: Path) -> Model:
        """Raises OSError or ModelRefused."""
        with path.open("rb") as file:
            if path != self._file and file_digest(file, "sha256").hexdigest() != path.stem:
                raise ModelRefused("damaged, its SHA-256 does not match its name")
        return Model(path)

    def fleet(self, model: Model) -> tuple[Names, bytes]:
        """Return the fleet's names, and the model's encoded held-out classifiers if the agent has downloaded them."""
        classes, data = (), b""
        with suppress(OSError, ValueError, LookupError, TypeError):
            # `edge.storage.journal` would load the agent's cryptography, which takes 8 MB.
            record = json.loads((self._state_dir / JOURNAL_FILE).read_bytes().partition(b"\n")[2])
            classes, evaluation = () if self._file else tuple(record["classes"]), record["judgement"]
            if evaluation["model"] == model.path.stem:
                found = (self._state_dir / WORK_FOLDER / HELD_OUT_FILE).read_bytes()
                data = found if sha256(found).hexdigest() == evaluation["held_out"] else b""
        return Names(classes, model.titles), data


def fleet_classifiers(data: bytes, titles: tuple[str, ...]) -> HeldOut | None:
    """Decode held-out classifiers. Returns None if there are none, or if they do not fit the model's classes."""
    try:
        found = held_out.decode(data)
    except ProtocolError:
        return None
    return found if all(label < len(titles) and titles[label] for label in found.labels_K.tolist()) else None
