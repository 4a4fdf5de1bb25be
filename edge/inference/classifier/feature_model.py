"""A model file as a source of features, which are the inputs of its classifier."""

import fcntl
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import sha256
from mmap import ACCESS_READ, MADV_DONTNEED, mmap
from pathlib import Path
from typing import Any, Final, Self, cast

import numpy as np

from bitfleet.common.installation import installed_version
from bitfleet.datasets.stamps import STAMP_BYTES
from bitfleet.edge.inference.session import (
    INPUT_NAME,
    OUTPUT_NAME,
    ModelRefused,
    Opener,
    Pictures,
    identify,
    metadata,
    release_file,
    session_of,
)
from bitfleet.protocol.classifier import thresholds
from bitfleet.protocol.classifier.feature_sums import COARSENESS_BITS, FOLDS, HELD_OUT_FOLDS, coarse
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.classifier.metadata import facts_in, parse_step_and_zero
from bitfleet.protocol.classifier.ridge import Float64
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.precision import Float32, Precision, UInt8
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.operators.provenance import CHANGED_GRAPH, has_changed_graph

BATCH: Final = 8
"""Pictures per inference. Their activations need less memory than a training step, even at 224×224."""


class Extractor:
    """Runs a model's backbone with ONNX Runtime. Raises ModelRefused if the file cannot be used.

    The file does not expose the classifier's input, because inference does not need it. It is added as an output here.
    """

    def __init__(
        self, model: bytes, network: Architecture, precision: Precision, threads: int = 1, opener: Opener = session_of
    ) -> None:
        self._name = network.at(precision).layers[-1].inputs[0]
        self._session: Any = opener(onnx_file.with_activations(model, self._name, precision), threads)
        self._exact = getattr(self._session, "exact", self._session)
        release_file(self._session)
        self._scale = Scale.parse(metadata(self._session), self._name)

    def features(self, pictures_NCHW: Pictures, progress: Callable[[float], None] = lambda _: None) -> Float32:
        """Return the features float32[N, I] of N ≥ 1 uint8 pictures. `progress` is called with the fraction done."""
        parts = []
        for start in range(0, len(pictures_NCHW), BATCH):
            batch = pictures_NCHW[start : start + BATCH]
            parts.append(self._scale.real(self.stored(batch)))
            progress((start + len(batch)) / len(pictures_NCHW))
        return np.concatenate(parts)

    def stored(self, pictures_NCHW: Pictures) -> UInt8 | Float32:
        """Return the raw features [N, I] of at most `BATCH` pictures. For an integer model, these are codes."""
        return self._exact.run([self._name], {INPUT_NAME: pictures_NCHW})[0].reshape(len(pictures_NCHW), -1)

    def with_logits(self, pictures_NCHW: Pictures) -> tuple[UInt8 | Float32, Float32]:
        """Like `stored`, together with the model's own output. An accelerator's results are not exact."""
        values, logits_NC = self._session.run([self._name, OUTPUT_NAME], {INPUT_NAME: pictures_NCHW})
        return values.reshape(len(pictures_NCHW), -1), logits_NC


@dataclass(frozen=True, slots=True)
class Scale:
    """The step and zero point that convert stored features to real numbers."""

    step: np.float32
    zero: np.float32

    @classmethod
    def parse(cls, said: Mapping[str, str], name: str) -> Self:
        """Read the scale from a file's metadata. Raises ModelRefused if it is missing or invalid."""
        scale = said.get("features", "")
        try:
            step, zero = map(np.float32, parse_step_and_zero(said))
        except ValueError as error:
            raise ModelRefused(f"its metadata has features = {scale!r}: expected step and zero of {name}") from error
        return cls(step, zero)

    def real(self, stored_NI: UInt8 | Float32) -> Float32:
        return (stored_NI.astype(np.float32) - self.zero) * self.step


class FeatureModel:
    """The file's weights are not read until features are needed. Raises OSError or ModelRefused.

    Attributes:
        facts: the file's metadata.
        features: the name of the feature tensor in the file.
        scale: converts stored features to real numbers.
        roots: how many features come before the layout; 0 if there is none (`protocol.model.feature_layers`).
    """

    def __init__(self, path: Path, threads: int = 1, opener: Opener = session_of) -> None:
        self.path = path
        self._threads = threads
        self._opener = opener
        try:
            with path.open("rb") as file:  # mapped, so that it stays readable if the agent deletes it
                fcntl.flock(file, fcntl.LOCK_SH)  # lasts as long as the mapping, and keeps `write_over` away
                self._data = cast("bytes", mmap(file.fileno(), 0, access=ACCESS_READ))
            self.facts = facts_in(self._data)
        except (ValueError, LookupError) as error:
            raise ModelRefused("expected an ONNX file that bitfleet wrote") from error
        self.network, self.precision = identify(self.facts)
        if has_changed_graph(self._data):
            raise ModelRefused(CHANGED_GRAPH)
        cast("mmap", self._data).madvise(MADV_DONTNEED)
        self._classifier = self.network.at(self.precision).layers[-1]
        self.features = self._classifier.inputs[0]
        self.scale = Scale.parse(self.facts, self.features)
        self.roots = roots_of(self.network)

    @cached_property
    def key(self) -> bytes:
        """A key shared by files that compute the same features. Versions often differ only in the classifier."""
        layers = self.facts.get("backbone") or sha256(self._data).hexdigest()
        pictures = re.sub(r"classes=\d+", "", self.network.spec)  # the spec determines how pictures are resized
        facts = [layers, str(self.precision), pictures, installed_version()]
        return sha256(json.dumps(facts).encode()).digest()

    def classifier(self) -> LinearClassifier:
        """Return the file's last layer, with its rule for `unknown` and its thresholds."""
        plain = LinearClassifier.from_file(self._data)
        return replace(plain, least_O=thresholds.of_outputs(self.facts, plain.names))

    @property
    def is_trained(self) -> bool:
        """Whether the fleet has trained the backbone."""
        return "trained" in self.facts

    @property
    def folds(self) -> int:
        """How many folds can be used for evaluation. The backbone may have been trained on the others."""
        return HELD_OUT_FOLDS if self.is_trained else FOLDS

    @property
    def has_sums(self) -> bool:
        """Whether its features are codes that start at 0, as `protocol.classifier.feature_sums` needs them."""
        return not (self.precision.is_float or self.scale.zero)

    @property
    def unit(self) -> float:
        """The real value of a 1 in feature sums."""
        return float(self.scale.step) * (1 << COARSENESS_BITS)

    def in_unit(self, stored_NI: UInt8 | Float32) -> Float64:
        """Convert stored features to what a classifier learns from."""
        if self.has_sums:
            return coarse(stored_NI.astype(np.uint8)).astype(np.float64)
        return self.scale.real(stored_NI).astype(np.float64) / self.unit

    @property
    def record(self) -> np.dtype[Any]:
        """The record type of one picture: stamp, pixel digest, fold, greyness, stored features and checksum."""
        assert self._classifier.weight_shape is not None
        values = (np.float32 if self.precision.is_float else np.uint8, self._classifier.weight_shape[1:])
        of_picture = [("stamp", f"V{STAMP_BYTES}"), ("pixels", "V16"), ("fold", "u1"), ("grey", "?")]
        return np.dtype([*of_picture, ("values", *values), ("check", "<u4")])

    @cached_property
    def extractor(self) -> Extractor:
        """The extractor, loaded on first use because that takes seconds on a slow board."""
        made = Extractor(self._data, self.network, self.precision, self._threads, self._opener)
        cast("mmap", self._data).madvise(MADV_DONTNEED)
        return made
