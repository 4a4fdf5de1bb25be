"""Learn the device's own classifier (`protocol.classifier.site`) from its cached features."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, reduce
from operator import sub
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.datasets.site_pictures import Sample
from bitfleet.datasets.source import StoredFiles
from bitfleet.edge.inference.classifier.feature_cache import BLOCK, FeatureCache, Features, few_rows_of
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.fold_sums import fold_sums, total_sums
from bitfleet.edge.inference.classifier.teaching import _fill
from bitfleet.edge.inference.session import PersonalClassifier
from bitfleet.edge.storage.files import CAMERA_FOLDER
from bitfleet.protocol.classifier import confidence, site
from bitfleet.protocol.classifier.feature_sums import FeatureSums, coarse
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.ridge import Float64, Rows
from bitfleet.protocol.classifier.site import Adapter, Source
from bitfleet.protocol.model.precision import Float32, UInt8

FOLDER: Final = "guessed"
"""The caches of the unlabelled pictures, in the work folder."""
MOST_ROWS: Final = 300
"""With more pictures and flipped copies, two folds are held back together, which halves the time."""
MOST_FLOAT_PICTURES: Final = 1000
"""A float model has no sums, so it learns from a sample. This many take a few seconds on a small board."""


@dataclass
class OwnLearner:
    """`features` is None on a device without labels. `fleet_pictures` is as in `FeaturesRequest`.

    With `keeps_common`, only the rule for `unknown` is adapted.
    """

    model: FeatureModel
    held_out: HeldOut
    features: Features | None
    fleet_pictures: int = 0
    keeps_common: bool = False

    @property
    def wants_unlabelled(self) -> bool:
        return self.features is None or len(self.features) <= site.MOST_LABELS

    @cached_property
    def sums(self) -> FeatureSums:
        assert self.features is not None
        return total_sums(self.features)

    def cross_validated(self, unseen: HeldOut) -> HeldOut:
        """Adapt each fold's classifier without the pictures of that fold, and without any guess."""
        if self.features is None or not self._corrects:
            return unseen
        folds = [fold for fold in np.unique(self.features.folds_N).tolist() if fold < self.model.folds]
        is_large = isinstance(self._own, FeatureSums) or len(self._own.x_RJ) > MOST_ROWS
        together = 2 if is_large else 1
        groups = [folds[start : start + together] for start in range(0, len(folds), together)]
        parts = ((group, self._without(group)) for group in groups)
        return self._adapter.held_out(unseen.only(self._adapter.fleet.labels_K.tolist()), parts)

    def classifier(self, unlabelled_UI: UInt8 | Float32 | None = None) -> PersonalClassifier:
        """It replaces no output if the common file's classifier is the device's."""
        adapter = self._adapter
        layer_KJ = adapter.adapted(self._own) if self._corrects and not self.keeps_common else adapter.fleet.whole()
        rule = self.rule_for_labelled
        source = Source.LABELS
        if unlabelled_UI is not None and len(unlabelled_UI) >= site.LEAST_UNLABELLED:
            own = self._own if isinstance(self._own, Rows) else self._plain_rows
            change_KJ = None if self.keeps_common else adapter.guessed_change(own, self._in_unit(unlabelled_UI))
            if change_KJ is not None:
                layer_KJ = layer_KJ + change_KJ
                source = Source.GUESSES
            if wider := self._rule_for_unlabelled(rule, unlabelled_UI):
                rule = wider
                source = Source.GUESSES
        labels_K, stored_KJ = site.changed_outputs(adapter.fleet, layer_KJ, self.model.facts)
        facts = {**rule, site.DEVICE_LEARNED_FROM: source.value}
        return PersonalClassifier(self.model.features, labels_K, stored_KJ, facts, keeps_common=self.keeps_common)

    @cached_property
    def rule_for_labelled(self) -> dict[str, str]:
        """Return the metadata that keeps the site's usual pictures from being called unknown."""
        if self.features is None or not self._corrects or self.model.precision.is_float:
            return {}
        return confidence.regions_for_sums(self.model.facts, self.sums)

    def _rule_for_unlabelled(self, rule: dict[str, str], unlabelled_UI: UInt8 | Float32) -> dict[str, str]:
        if self.model.precision.is_float:
            return {}
        return confidence.regions_for_site(self.model.facts | rule, unlabelled_UI.astype(np.uint8))

    @property
    def _corrects(self) -> bool:
        return self.features is not None and site.has_other_sites(len(self.features), self.fleet_pictures)

    @cached_property
    def _adapter(self) -> Adapter:
        return Adapter.for_file(self.model.facts, self.held_out)

    @cached_property
    def _own(self) -> site.Own:
        if self.features is None or self.model.precision.is_float:
            return self._plain_rows
        return few_rows_of(self.features) or self.sums

    def _without(self, folds: list[int]) -> site.Own:
        own = self._own
        if isinstance(own, FeatureSums):
            assert self.features is not None
            return reduce(sub, (fold_sums(self.features, fold) for fold in folds), own)
        return own.take(~np.isin(own.folds_R, folds))

    @property
    def _plain_rows(self) -> Rows:
        if self.features is None:
            return Rows(np.empty((0, self.held_out.layers_FKJ.shape[2])), np.arange(0), np.arange(0))
        some = self.features.sample(MOST_FLOAT_PICTURES)
        x_NI = self._in_unit(some.records["values"][some.rows_N])
        return Rows(np.column_stack([x_NI, np.ones(len(x_NI))]), some.labels_N, some.folds_N)

    def _in_unit(self, stored_NI: UInt8 | Float32) -> Float64:
        if self.model.precision.is_float:
            return self.model.scale.real(stored_NI).astype(np.float64) / self._adapter.unit
        return coarse(stored_NI.astype(np.uint8)).astype(np.float64)


def unlabelled_features(
    sample: Sample, model: FeatureModel, folder: Path, progress: Callable[[float], None], *, lacks_energy: bool
) -> UInt8 | Float32:
    """Return the stored features [U, I] of the readable pictures. Without energy, only those that are cached.

    Raises:
        OSError, ModelRefused: the disk is full, or the model does not run.
    """
    if not (sample.paths or (folder / FOLDER).exists()):
        return np.empty((0, 0), np.uint8)
    pictures = StoredFiles(sample.paths)
    stamps = pictures.stamps()
    (folder / FOLDER).mkdir(exist_ok=True)
    cache = FeatureCache(folder / FOLDER, model, folder.parent / CAMERA_FOLDER)
    for start in () if lacks_energy else range(0, len(stamps), BLOCK):
        _fill(cache, model, pictures, range(start, min(start + BLOCK, len(stamps))), stamps)
        progress(min(1.0, (start + BLOCK) / len(stamps)))
    cache.forget_all_but(set(stamps))
    return np.asarray(cache.find(stamps)[1]["values"])
