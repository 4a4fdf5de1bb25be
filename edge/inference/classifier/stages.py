"""Compare a device's accuracy alone, with the fleet and fine-tuned, on the same validation pictures (BF-241).

Fine-tuning replaces the pretrained backbone, so each picture's results on that are kept in a file for each rung.
"""

from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from bitfleet.common.files.arrays import Arrays, DamagedArrays, read_arrays, write_arrays
from bitfleet.edge.inference.classifier.feature_cache import Features
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.learner import Mask, SiteLearner
from bitfleet.protocol.classifier.confidence import spans_folds
from bitfleet.protocol.classifier.feature_sums import FOLDS
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.wire.messages import Stage

MOST_CHANGE: Final = 0.25
"""Kept results expire when this share of the pictures has changed, or fine-tuning would be credited with new labels."""


class _Results(NamedTuple):
    """For each stage, which of the pictures `keys_N` it classifies correctly. Only those in `counts_N` count."""

    keys_N: npt.NDArray[np.uint64]
    counts_N: Mask
    correct: dict[str, Mask]
    backbone: bytes
    fleet_pictures: int


@dataclass(frozen=True)
class Comparison:
    """A model and its held-out classifiers, on the pictures of their classes.

    Only the device's own classifier takes noticeable energy, so it is not solved if the device `lacks_energy`.
    """

    learner: SiteLearner
    held_out: HeldOut
    fleet_pictures: int
    folder: Path
    lacks_energy: bool = False

    @property
    def features(self) -> Features:
        return self.learner.features

    @property
    def model(self) -> FeatureModel:
        return self.learner.model

    def counts(self) -> Arrays:
        """Return the numbers of each `StageResult`, by stage."""
        if not self.model.is_trained:
            found = self._measure(Stage.ALONE, Stage.FLEET)
            return self._counted(found.correct, found.counts_N)
        before = self._before_training()
        if before is None:
            found = self._measure(Stage.OWN_CLASSIFIER, Stage.FINE_TUNED)
            return self._counted(found.correct, found.counts_N)
        tuned = {Stage.FINE_TUNED.value: self._correct(self.held_out)}
        counts_N = before.counts_N & self._counts_N
        earlier = self._counted(before.correct, counts_N if counts_N.any() else before.counts_N)
        return earlier | self._counted(tuned, counts_N)

    def _measure(self, own: Stage, shared: Stage) -> _Results:
        correct = {shared.value: self._correct(self.held_out)}
        if self.fleet_pictures != len(self.features):
            correct |= self._alone(own)
        elif shared is Stage.FLEET:
            correct = {Stage.ONLY_DEVICE.value: correct[shared]}
        found = _Results(self._keys_N, self._counts_N, correct, self._basis, self.fleet_pictures)
        with suppress(OSError):  # a full disk must not fail the evaluation
            _write(self._path(own), found)
        return found

    def _alone(self, own: Stage) -> dict[str, Mask]:
        """The labels of other devices do not change this result, so it is reused."""
        kept = _read(self._path(own))
        is_current = kept and kept.backbone == self._basis and np.array_equal(kept.keys_N, self._keys_N)
        if kept and is_current and own in kept.correct:
            return {own.value: kept.correct[own]}
        if self.lacks_energy:
            return {}
        is_learned_N = spans_folds(self.features.labels_N, self.features.folds_N)
        return {own.value: self._correct(self.learner.validate_alone(self.held_out.labels_K)) & is_learned_N}

    def _before_training(self) -> _Results | None:
        """Return the kept results in the order of the present pictures, unless they have expired."""
        kept = _read(self._path(Stage.ALONE))
        if kept is None or len(np.setxor1d(kept.keys_N, self._keys_N)) > MOST_CHANGE * len(kept.keys_N):
            return None
        rows = {key: row for row, key in enumerate(kept.keys_N.tolist())}
        rows_N = np.array([rows.get(key, -1) for key in self._keys_N.tolist()])
        correct = {stage: each[rows_N] for stage, each in kept.correct.items()}
        if abs(self.fleet_pictures - kept.fleet_pictures) > MOST_CHANGE * kept.fleet_pictures:
            correct.pop(Stage.FLEET, None)
        if Stage.ONLY_DEVICE in correct and self.fleet_pictures != len(self.features):
            correct[Stage.ALONE.value] = correct.pop(Stage.ONLY_DEVICE)
        if correct.keys() <= {Stage.FLEET}:
            return None
        return kept._replace(keys_N=self._keys_N, counts_N=kept.counts_N[rows_N] & (rows_N >= 0), correct=correct)

    def _correct(self, classifiers: HeldOut) -> Mask:
        return self.learner.is_correct(classifiers) & ~self.features.is_unknown_N

    def _counted(self, correct: dict[str, Mask], counts_N: Mask) -> Arrays:
        groups = self.features.groups
        in_groups = groups.take(np.flatnonzero(counts_N)).count() if groups else counts_N.sum()
        found = Arrays()
        for stage, correct_N in correct.items():
            labels_M = self.held_out.labels_K if stage in {Stage.FLEET, Stage.FINE_TUNED} else self.features.labels_N
            found[stage] = np.array([correct_N[counts_N].sum(), counts_N.sum(), in_groups, len(np.unique(labels_M))])
        return found

    @cached_property
    def _basis(self) -> bytes:
        """Identify the backbone and the turns. Otherwise the fleet would be credited with what turns gain."""
        turns_N = self.features.turns_N
        return self.model.key + (b"" if turns_N is None else np.bincount(turns_N).tobytes())

    @cached_property
    def _counts_N(self) -> Mask:
        return self.learner.is_asked(self.held_out) & self.learner.is_judged(self.held_out)

    @cached_property
    def _keys_N(self) -> npt.NDArray[np.uint64]:
        """Identify each picture together with its class and fold."""
        features = self.features
        pixels_N = np.frombuffer(features.records["pixels"][features.rows_N].tobytes(), np.uint64)[::2]
        return pixels_N ^ (features.labels_N * FOLDS + features.folds_N).astype(np.uint64)

    def _path(self, own: Stage) -> Path:
        return self.folder / f"{self.model.precision}@{self.model.network.input_shape[-1]}.{own}"


def _write(path: Path, found: _Results) -> None:
    arrays: Arrays = {"keys": found.keys_N, "counts": found.counts_N, **found.correct}
    write_arrays(path, arrays, {"backbone": found.backbone, "fleet_pictures": found.fleet_pictures}, lasting=False)


def _read(path: Path) -> _Results | None:
    try:
        arrays, values = read_arrays(path)
        return _Results(arrays.pop("keys"), arrays.pop("counts"), arrays, values["backbone"], values["fleet_pictures"])
    except (OSError, DamagedArrays, KeyError):
        return None
