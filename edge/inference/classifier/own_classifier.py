"""The agent's own classifier for a model file: `learner`'s, with guesses and a wider rule for `unknown`."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.datasets.site_pictures import Sample
from bitfleet.datasets.source import StoredFiles
from bitfleet.edge.inference.classifier.feature_cache import BLOCK, FeatureCache
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.learner import SiteLearner
from bitfleet.edge.inference.classifier.unlabelled import _fill
from bitfleet.edge.inference.session import PersonalClassifier
from bitfleet.edge.storage.files import CAMERA_FOLDER
from bitfleet.protocol.classifier import confidence, site
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.ridge import Rows
from bitfleet.protocol.classifier.site import Adapter, Source
from bitfleet.protocol.model.precision import Float32, UInt8

FOLDER: Final = "guessed"
"""The caches of the unlabelled pictures, in the work folder."""


@dataclass
class Personalizer:
    """`learner` is None on a device without labels. `fleet_pictures` is as in `FeaturesRequest`.

    With `keeps_common`, only the rule for `unknown` is adapted.
    """

    model: FeatureModel
    held_out: HeldOut
    learner: SiteLearner | None
    fleet_pictures: int = 0
    keeps_common: bool = False

    @property
    def wants_unlabelled(self) -> bool:
        return self.learner is None or len(self.learner.features) <= site.MOST_LABELS

    def choose(self, common: HeldOut | None = None) -> HeldOut:
        """Keep the common classifier if it wins the validation. Return the winner's held-out classifiers."""
        assert self.learner is not None
        common = common or self.learner.validate_common(self.held_out, self.fleet_pictures)
        if self._correcting is None:
            return common
        adapted = self.learner.validate_adapted(self._adapter, common)
        self.keeps_common = self.learner.prefers_common(common, adapted)
        return common if self.keeps_common else adapted

    def classifier(self, unlabelled_UI: UInt8 | Float32 | None = None) -> PersonalClassifier:
        """It replaces no output if the common file's classifier is the device's."""
        adapter = self._adapter
        layer_KJ = adapter.fleet.whole()
        if self._correcting and not self.keeps_common:
            layer_KJ = adapter.adapted(self._correcting.own)
        rule = self.rule_for_labelled
        source = Source.LABELS
        if unlabelled_UI is not None and len(unlabelled_UI) >= site.LEAST_UNLABELLED:
            x_UI = self.model.in_unit(unlabelled_UI)
            change_KJ = None if self.keeps_common else adapter.guessed_change(self._rows(), x_UI)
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
        if self._correcting is None or self.model.precision.is_float:
            return {}
        return confidence.regions_for_sums(self.model.facts, self._correcting.sums())

    def _rule_for_unlabelled(self, rule: dict[str, str], unlabelled_UI: UInt8 | Float32) -> dict[str, str]:
        if self.model.precision.is_float:
            return {}
        return confidence.regions_for_site(self.model.facts | rule, unlabelled_UI.astype(np.uint8))

    @property
    def _correcting(self) -> SiteLearner | None:
        """The learner, unless its labels are all that the fleet has."""
        if self.learner and site.has_other_sites(len(self.learner.features), self.fleet_pictures):
            return self.learner
        return None

    @cached_property
    def _adapter(self) -> Adapter:
        return Adapter.for_file(self.model.facts, self.held_out)

    def _rows(self) -> Rows:
        if self.learner is None:
            return Rows(np.empty((0, self.held_out.layers_FKJ.shape[2])), np.arange(0), np.arange(0))
        return self.learner.own if isinstance(self.learner.own, Rows) else self.learner.plain_rows()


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
