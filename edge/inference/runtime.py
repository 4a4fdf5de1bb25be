"""A device's installed models: the current one, and the previous one for rolling back.

The folder holds `<digest>.onnx` files and `slots.json`, which names both models and is replaced atomically. A model is
only used if its digest matches, it loads, and a self-test gives finite logits. Only the agent changes the folder, but
other processes may watch it.

A new model is written over the one that it pushes out, so that only the pages of its classifier wear the card. The
current model is never touched.

A pinned model keeps the device's own classifier as it is, and has no previous model that could take its place.
"""

import json
import threading
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import Final, Self

import numpy as np

from bitfleet.common.files.writing import write_atomic
from bitfleet.common.memory import release_memory
from bitfleet.common.spelling import spell
from bitfleet.edge.inference.installations import InstallationLog, RunningFile
from bitfleet.edge.inference.kept_classifiers import KeptClassifiers
from bitfleet.edge.inference.session import (
    PERSONAL_SUFFIX,
    ModelRefused,
    Opener,
    PersonalClassifier,
    Pictures,
    Session,
    session_of,
    verified_session,
    with_features,
)
from bitfleet.edge.storage.files import has_digest, write_over, write_public
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import confidence, regions, site
from bitfleet.protocol.classifier.confidence import factor_of
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.classifier.metadata import facts_in
from bitfleet.protocol.errors import ExpectedError, ProtocolError
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.operators.mending import mended
from bitfleet.protocol.stored import from_stored
from bitfleet.protocol.wire.installations import Cause

SLOTS_FILE: Final = "slots.json"
SPARE_FILE: Final = "spare"
"""A file that the next model is written over. Its content does not matter."""
REFUSED_FILE: Final = "refused"
"""Holds the SHA-256 of the last model that was rolled back."""


class NoModel(ExpectedError):
    """No model is installed."""


@dataclass(frozen=True, slots=True)
class ModelSlot:
    """An installed model: SHA-256 of its file in hex, version, network, and precision or rung.

    Raises ProtocolError if the network or precision is unknown.
    """

    digest: str
    version: int
    architecture: str
    precision: str
    is_pinned: bool = False

    def __post_init__(self) -> None:
        parse_rung(self.precision)
        networks.parse(self.architecture)

    @property
    def network(self) -> Architecture:
        return networks.parse(self.architecture)


@dataclass(frozen=True, slots=True)
class Serving:
    """A loaded model."""

    slot: ModelSlot
    session: Session


class Runtime:
    """The models of one folder, and inference with the current one.

    Only one thread may change models. `infer` is thread-safe and finishes with the model it started with. A new model
    is warmed up with `batch` pictures, the usual batch size. `inferred` counts the pictures classified.
    """

    def __init__(self, folder: Path, *, batch: int = 1, threads: int = 1, opener: Opener = session_of) -> None:
        self.inferred = 0
        self.kept = KeptClassifiers(folder)
        self.installations = InstallationLog(folder)
        self._folder = folder
        self._batch = batch
        self._threads = threads
        self._opener = opener
        self._counting = threading.Lock()
        self._serving: Serving | None = None
        self._previous: ModelSlot | None = None
        self._seen = file_stamp(folder / SLOTS_FILE)

    @classmethod
    def restore(
        cls, folder: Path, *, batch: int = 1, threads: int = 1, opener: Opener = session_of
    ) -> tuple[Self, list[str]]:
        """The runtime of a folder, and a message for each model that no longer loads.

        If the current model is damaged, the previous one is used. Nothing is written.
        """
        runtime = cls(folder, batch=batch, threads=threads, opener=opener)
        notes = []
        slots, note = read_slots(folder / SLOTS_FILE)
        if note:
            notes.append(note)
        for number, slot in enumerate(slots):
            try:
                runtime._serving = runtime._load(slot)
            except ModelRefused as error:
                notes.append(f"{error}; falling back to the previous model")
            else:
                runtime._previous = next(iter(slots[number + 1 :]), None)
                break
        return runtime, notes

    @property
    def current(self) -> ModelSlot | None:
        return None if self._serving is None else self._serving.slot

    @property
    def digest(self) -> bytes:
        """SHA-256 of the current model, empty for none."""
        return b"" if self.current is None else bytes.fromhex(self.current.digest)

    @property
    def is_pinned(self) -> bool:
        return self.current is not None and self.current.is_pinned

    def require_current(self) -> ModelSlot:
        """The current model. Raises NoModel if there is none."""
        return self.serving.slot

    @property
    def serving(self) -> Serving:
        """The current model and its session, which remains usable after another model is installed.

        Raises NoModel if there is none.
        """
        if self._serving is None:
            raise NoModel(
                f"no model in {self._folder}: it arrives once the device has joined, after the fleet's first round."
                f" '{spell('doctor')}' checks the device; if the agent was started with --state, give the same here"
            )
        return self._serving

    @property
    def previous(self) -> ModelSlot | None:
        return self._previous

    def install(self, data: bytes, slot: ModelSlot, personal: PersonalClassifier | None = None) -> None:
        """Make `data` the current model, together with the device's own classifier, if it passes its self-test.

        Raises ModelRefused if it fails, has the wrong digest, or was rolled back before. Nothing changes in that case.
        After an OSError the current model stays in use, but the previous one may be lost.
        """
        if self._is_refused(slot.digest) and not slot.is_pinned:
            raise ModelRefused(
                f"model version {slot.version}: was rolled back on this device; waiting for the next version"
            )
        found = sha256(data).hexdigest()
        if found != slot.digest:
            raise ModelRefused(f"model version {slot.version}: SHA-256 {found}, expected {slot.digest}")
        if slot.is_pinned and personal is None:  # the previous model's classifier may still be there
            self._path(slot).with_suffix(PERSONAL_SUFFIX).unlink(missing_ok=True)
        release_memory()  # loading takes several times the file's size
        serving = self._proven(data, slot, personal)
        self._folder.mkdir(parents=True, exist_ok=True)
        self._write(self._path(slot), data)
        if personal is not None:
            write_public(self._path(slot).with_suffix(PERSONAL_SUFFIX), *personal.encode())
        # A model offered again under a new version is the same model: keep the older one to roll back to.
        previous = self._previous if self.current and self.current.digest == slot.digest else self.current
        self._switch(serving, previous, self._cause_of(slot))
        release_memory()

    def _cause_of(self, offered: ModelSlot) -> Cause:
        if offered.is_pinned:
            return Cause.PINNED
        if self.current is None:
            return Cause.FIRST
        return Cause.NEW_VERSION if self.current.precision == offered.precision else Cause.NEW_RUNG

    def _write(self, path: Path, data: bytes) -> None:
        spare = self._folder / SPARE_FILE
        if self._previous and self.current and path != self._path(self.current) and not spare.exists():
            with suppress(FileNotFoundError):
                self._path(self._previous).replace(spare)
        if not write_over(spare, path, data):
            spare.unlink(missing_ok=True)
            write_public(path, data)

    def keep_spare(self, file: Path) -> None:
        """Move a copy of the current model here, so that the first of its successors need not be written whole."""
        file.chmod(0o644)
        file.replace(self._folder / SPARE_FILE)

    def drop_damaged(self) -> str:
        """Stop using the current model if its file is damaged, and return a message. The previous one takes over."""
        slot = self.current
        if slot is None or has_digest(self._path(slot), slot.digest):
            return ""
        previous = self._previous
        self._serving = None
        self._previous = None
        with suppress(ModelRefused):
            self._serving = self._load(previous) if previous else None
        self.log_file(Cause.DAMAGED)
        return f"model {self._path(slot)}: missing or damaged; fetching it again"

    def personalize(self, personal: PersonalClassifier | None) -> None:
        """Use this classifier until the next model is installed. None restores the model's own.

        A pinned model stays as it is. Raises NoModel, or ModelRefused if the model does not run with it.
        """
        slot = self.require_current()
        if slot.is_pinned:
            return
        path = self._path(slot).with_suffix(PERSONAL_SUFFIX)
        if personal is not None:
            write_public(path, *personal.encode())
        elif path.exists():
            path.unlink()
        else:
            return
        try:
            serving = self._reload(slot)
        except ModelRefused:
            path.unlink(missing_ok=True)
            raise
        self._switch(serving, self._previous, Cause.ADAPTED)  # also notifies processes that watch the folder

    def set_pinned(self, *, is_pinned: bool) -> None:
        """Pin the current model with the classifier that it has now, or release it. Raises NoModel."""
        slot = replace(self.require_current(), is_pinned=is_pinned)
        self._switch(replace(self.serving, slot=slot), self._previous, Cause.PINNED)

    def repair_pinned_classifier(self) -> None:
        """Write the classifier of a pinned model again if one of its two copies is lost or damaged."""
        slot = self.require_current()
        own = self.serving.session.personal
        path = self._path(slot).with_suffix(PERSONAL_SUFFIX)
        if own is not None and PersonalClassifier.read(path) is None:
            write_public(path, *own.encode())
        if own is not None and self.kept.read(slot.digest) is None:
            self.kept.keep_pinned(slot.digest, own)

    def own_file(self) -> bytes:
        """Return the current model with the device's own classifier, as one ONNX file.

        Raises NoModel, OSError, or Unsupported if the file's classifier is not stored in 8 bits.
        """
        serving = self.serving
        model = mended(self._path(serving.slot).read_bytes())
        personal = serving.session.personal
        return personal.in_file(model) if personal else model

    def log_file(self, cause: Cause) -> None:
        """Add the file that is running to `installations`, unless it is the last one there."""
        slot = self.current
        if slot is None:
            self.installations.add(RunningFile(), cause)
            return
        own_digest = ""
        with suppress(OSError, MemoryError, ValueError, LookupError, ProtocolError):  # the model runs nevertheless
            own_digest = sha256(self.own_file()).hexdigest()
        self.installations.add(RunningFile(slot.version, slot.precision, slot.digest, own_digest), cause)
        release_memory()

    def rollback(self) -> ModelSlot:
        """Roll back to the previous model, and reject the current one from now on. Raises NoModel or ModelRefused."""
        if self.is_pinned:
            raise NoModel(f"rollback in {self._folder}: the fleet has pinned this model; move its pin there")
        if self._previous is None:
            raise NoModel(f"rollback in {self._folder}: there is no previous model")
        previous = self._load(self._previous)
        write_atomic(self._folder / REFUSED_FILE, self.require_current().digest.encode())
        self._switch(previous, None, Cause.ROLLED_BACK)
        return self.require_current()

    @property
    def behind(self) -> bool:
        """Whether another process has changed the folder."""
        return file_stamp(self._folder / SLOTS_FILE) != self._seen

    def follow(self) -> str:
        """Load the current model if another process has changed it.

        Returns an empty string, or an error message if loading fails and the old model stays in use.
        """
        note = ""
        # Repeat if the folder changes during the load, because a newer model may have replaced the file.
        while (stamp := file_stamp(self._folder / SLOTS_FILE)) != self._seen:
            self._seen = stamp
            note = self._take_over()
        return note

    def _take_over(self) -> str:
        slots, note = read_slots(self._folder / SLOTS_FILE)
        if not slots:
            return note
        slot = slots[0]
        try:
            self._serving = self._reload(slot)
        except ModelRefused as error:
            return f"{error}; {'no model' if self.current is None else f'version {self.current.version}'} stays in use"
        self._previous = next(iter(slots[1:]), None)
        return ""

    def _is_refused(self, digest: str) -> bool:
        path = self._folder / REFUSED_FILE
        return path.exists() and path.read_bytes() == digest.encode()

    def infer(self, pictures_NCHW: Pictures) -> Float32:
        """Logits float32[N, classes] of uint8[N, C, H, W].

        Raises like `Session.infer`, and NoModel if no model is installed.
        """
        logits_NC = self.serving.session.infer(pictures_NCHW)
        with self._counting:
            self.inferred += len(pictures_NCHW)
        return logits_NC

    def _switch(self, serving: Serving, previous: ModelSlot | None, cause: Cause) -> None:
        if serving.slot.is_pinned:
            self.kept.keep_pinned(serving.slot.digest, serving.session.personal)
            previous = None
        elif previous is not None:
            previous = replace(previous, is_pinned=False)
        slots = [asdict(slot) for slot in (serving.slot, previous) if slot is not None]
        write_public(self._folder / SLOTS_FILE, json.dumps(slots, indent=1).encode())
        self._serving = serving
        self._previous = previous
        self._seen = file_stamp(self._folder / SLOTS_FILE)
        self.log_file(cause)
        keep = {slot.digest for slot in (serving.slot, previous) if slot is not None}
        for path in [path for path in self._folder.iterdir() if path.stem not in keep]:
            if path.suffix == ".onnx":
                path.unlink()
            elif path.suffix == PERSONAL_SUFFIX:
                self.kept.keep_last(path)

    def _reload(self, slot: ModelSlot) -> Serving:
        """Like `_load`, but keep the session if it is of the same file. Loading takes seconds on a small board."""
        if self._serving is None or self._serving.slot.digest != slot.digest:
            return self._load(slot)
        session = self._serving.session
        personal = self._read_personal(slot)
        if session.has_features:
            return Serving(slot, session.personalized(personal))
        return self._load(slot) if personal else Serving(slot, session)

    def _load(self, slot: ModelSlot) -> Serving:
        path = self._path(slot)
        try:
            data = path.read_bytes()
        except OSError as error:
            raise ModelRefused(f"model {path}: {error.strerror}") from error
        except MemoryError as error:
            raise ModelRefused(f"model {path}: not enough memory to read it") from error
        if sha256(data).hexdigest() != slot.digest:
            raise ModelRefused(f"model {path}: damaged, its SHA-256 does not match its name")
        return self._proven(data, slot)

    def _proven(self, data: bytes, slot: ModelSlot, personal: PersonalClassifier | None = None) -> Serving:
        personal = personal or self._read_personal(slot)
        try:
            session = self._opener(with_features(data, personal), self._threads)
            return Serving(slot, verified_session(session, slot.network, self._batch, personal))
        except ModelRefused as error:
            raise ModelRefused(f"model version {slot.version}: {error}") from error

    def _read_personal(self, slot: ModelSlot) -> PersonalClassifier | None:
        personal = PersonalClassifier.read(self._path(slot).with_suffix(PERSONAL_SUFFIX))
        return personal or (self.kept.read(slot.digest) if slot.is_pinned else None)

    def _path(self, slot: ModelSlot) -> Path:
        return model_path(self._folder, slot.digest)


def model_path(folder: Path, digest: str) -> Path:
    return folder / f"{digest}.onnx"


def file_stamp(path: Path) -> tuple[int, int] | None:
    """Return a value that changes whenever `path` is replaced, or None if it does not exist."""
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns


def read_slots(path: Path) -> tuple[list[ModelSlot], str]:
    """Return the current and the previous model, as far as they exist, and a message if the file is damaged."""
    try:
        return [from_stored(ModelSlot, slot) for slot in json.loads(path.read_bytes())], ""
    except FileNotFoundError:
        return [], ""
    except (OSError, ValueError, TypeError, ProtocolError) as error:
        return [], f"model list {path}: {error}; waiting for the next model"


# --- From one version to the next ---
# Carry a device's own classifier over to the next version on the same backbone. That needs no pictures.


def keep_unchanged(own: PersonalClassifier, old_file: bytes, new_file: bytes) -> PersonalClassifier | None:
    """Answer as before, for the moment that adapting takes. None if the files' features or classes differ."""
    old_facts = facts_in(old_file)
    if not _have_same_features(old_facts, facts_in(new_file), "class_names"):
        return None
    return replace(own, facts={**confidence.unknown_entries(old_facts), **own.facts}, is_provisional=True)


def _have_same_features(old_facts: dict[str, str], new_facts: dict[str, str], *more_keys: str) -> bool:
    keys = ("backbone", "precision", *more_keys)
    return "backbone" in old_facts and all(old_facts.get(key) == new_facts.get(key) for key in keys)


def carry_over(own: PersonalClassifier, old_file: bytes, new_file: bytes) -> PersonalClassifier | None:
    """Add to the new file what the device has added to the old one. None if their features differ.

    Keeping the old weights instead would hide the fleet's new labels from a device without the energy to adapt.
    """
    old_facts = facts_in(old_file)
    new_facts = facts_in(new_file)
    if not _have_same_features(old_facts, new_facts):
        return None
    new = LinearClassifier.from_file(new_file)
    is_kept_K = np.isin(own.labels_K, [at for at, name in enumerate(new.names) if name])
    labels_K = own.labels_K[is_kept_K]
    change_KJ = own.layer_KJ[is_kept_K] - LinearClassifier.from_file(old_file).layer_OJ[labels_K]
    layer_KJ = new.layer_OJ[labels_K] + change_KJ * factor_of(new_facts) / factor_of(old_facts)
    facts = {key: own.facts[key] for key in (site.DEVICE_LEARNED_FROM, site.DEVICE_KEY) if key in own.facts}
    of_site = confidence.regions_in(own.facts)[len(confidence.regions_in(old_facts)) :]
    if of_site and new.unknown is not None:
        facts[regions.REGIONS_KEY] = regions.encode_regions([*confidence.regions_in(new_facts), *of_site])
    stored_KJ = site.rounded_as_in_file(layer_KJ)
    return replace(own, labels_K=labels_K, layer_KJ=stored_KJ, facts=facts, is_provisional=True)
