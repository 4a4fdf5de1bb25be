"""The models of `scripts/bench/learning --by-site`.

A backbone comes from a real fleet, and is kept with its features. The classifiers are fitted to those features by the
functions of the aggregator and the agent, without flipped copies.
"""

import json
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import Self

import numpy as np

from bench.learning_fleet import model_of_fleet
from bench.learning_runs import Run
from bench.learning_site_trials import Site, SiteSet, Trial
from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets import DataError
from bitfleet.datasets.groups import Groups, groups_of
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.inference.classifier.feature_cache import Features
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.learner import Personalizer, SiteLearner
from bitfleet.protocol.classifier import confidence, ridge
from bitfleet.protocol.classifier.feature_sums import FeatureSums, Int64
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.classifier.regions import noise_pictures
from bitfleet.protocol.classifier.site import MOST_UNLABELLED, for_stored_features
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.precision import Float32, UInt8


@dataclass(frozen=True)
class Backbone:
    """A model file, and its codes for all pictures of a set."""

    model: FeatureModel
    codes_AI: UInt8

    @cached_property
    def noise_NI(self) -> UInt8:
        return np.asarray(self.model.extractor.stored(noise_pictures(self.model.network.input_shape)), np.uint8)


@dataclass(frozen=True)
class SiteScore:
    """Percent of the test pictures. `accuracy` counts `unknown` as wrong, and `best_class` ignores it."""

    accuracy: float
    best_class: float

    @classmethod
    def measure(cls, classifier: LinearClassifier, codes_MI: UInt8, labels_M: Int64) -> Self:
        both = classifier, replace(classifier, unknown=None)
        return cls(*(100 * each.test(codes_MI, labels_M).accuracy for each in both))


class SiteModels:
    """Makes and tests the models of one set. `folder` keeps the backbones."""

    def __init__(self, run: Run, pictures: SiteSet, folder: Path) -> None:
        self._run = run
        self._pictures = pictures
        self._folder = folder
        self._backbones = dict[str, Backbone]()
        self._groups = dict[bytes, Groups]()
        folder.mkdir(parents=True, exist_ok=True)

    def pretrained_features(self) -> Float32:
        return self._pretrained.model.scale.real(self._pretrained.codes_AI)

    def scores(self, site: Site, trial: Trial, fleet: Sequence[Site]) -> tuple[SiteScore, SiteScore]:
        """Test a fleet's common model, and the site's own."""
        labelled = {each.name: trial.labelled_L if each is site else each.train_N for each in fleet}
        labelled = {name: numbers_N for name, numbers_N in labelled.items() if len(numbers_N)}
        labels_N = self._pictures.labels_A[np.concatenate(list(labelled.values()))]
        truth_M = self._pictures.labels_A[trial.tested_M]
        if len(set(labels_N)) < ridge.LEAST_CLASSES:  # it is credited with always naming its one class
            percent = 100 * float(np.mean(truth_M == labels_N[0]))
            score = SiteScore(percent, percent)
            return score, score
        backbone = self._backbone(self._run, labelled) if self._run.trains else self._pretrained
        solved, model = self._solved(backbone, list(labelled.values()))
        features = self._features(backbone, trial.labelled_L)
        learner = None if features is None else SiteLearner(model, features)
        personalizer = Personalizer(model, solved.held_out, learner, len(labels_N))
        if learner is not None:
            personalizer.choose()
        unlabelled_UI = backbone.codes_AI[trial.unlabelled_U[:MOST_UNLABELLED]]
        own = personalizer.classifier(unlabelled_UI if personalizer.wants_unlabelled else None)
        codes_MI = backbone.codes_AI[trial.tested_M]
        stored_KJ = for_stored_features(solved.layer_KJ, model.facts)
        common = LinearClassifier.from_weights(solved.labels_K, stored_KJ, model.facts)
        adapted = common.with_outputs(own.labels_K, own.layer_KJ, own.facts)
        return SiteScore.measure(common, codes_MI, truth_M), SiteScore.measure(adapted, codes_MI, truth_M)

    def _solved(self, backbone: Backbone, by_device: Sequence[Int64]) -> tuple[ridge.Solved, FeatureModel]:
        """Solve the common classifier as the aggregator does. The model has the metadata that goes with it."""
        numbers_N = np.concatenate(by_device)
        folds_N = np.concatenate([self._groups_of(each).folds_N for each in by_device])
        sums = FeatureSums.of(backbone.codes_AI[numbers_N], self._pictures.labels_A[numbers_N], folds_N)
        model = copy(backbone.model)
        roots = roots_of(model.network)
        of_backbone = {key: model.facts[key] for key in ("architecture", "features")}
        of_sums = confidence.encode(
            sums, roots, noise_NI=backbone.noise_NI, spec=model.network.spec, is_fine_tuned=model.is_trained
        )
        model.facts = of_backbone | confidence.decode(of_sums)
        return ridge.solve(sums, float(model.scale.step), roots), model

    def _features(self, backbone: Backbone, labelled_L: Int64) -> Features | None:
        """Return labelled pictures in the form of an agent's cache."""
        if not len(labelled_L):
            return None
        records = np.zeros(len(labelled_L), backbone.model.record)
        records["values"] = backbone.codes_AI[labelled_L]
        labels_L = self._pictures.labels_A[labelled_L]
        return Features(records, np.arange(len(records)), labels_L, (), (), (), self._groups_of(labelled_L))

    def _groups_of(self, numbers_N: Int64) -> Groups:
        """Divide a device's labelled pictures into folds."""
        key = numbers_N.tobytes()
        if key not in self._groups:
            files = [self._pictures.files[number] for number in numbers_N]
            self._groups[key] = groups_of(files, self._pictures.labels_A[numbers_N])
        return self._groups[key]

    @cached_property
    def _pretrained(self) -> Backbone:
        """Any pictures give the same backbone, so one site is enough."""
        site = max(self._pictures.sites, key=lambda each: len(set(self._pictures.labels_A[each.train_N])))
        return self._backbone(replace(self._run, trains=False), {site.name: site.train_N})

    def _backbone(self, run: Run, labelled: Mapping[str, Int64]) -> Backbone:
        """Return the backbone of a fleet with these pictures by device."""
        inputs = [run.settings, {name: numbers_N.tolist() for name, numbers_N in labelled.items()}]
        name = f"{run.data.name}-{sha256(json.dumps(inputs).encode()).hexdigest()[:12]}"
        if name not in self._backbones:
            file = self._folder / f"{name}.onnx"
            if not file.exists():
                devices = [self._pictures.photographs(numbers_N) for numbers_N in labelled.values()]
                made = model_of_fleet(run, devices, self._folder)
                if made is None and run.trains:  # too few pictures to validate on, or to fine-tune
                    return self._pretrained
                if made is None:
                    raise DataError(f"{run.data}: too few pictures to make {run.rungs[0]}")
                write_atomic(file, made.onnx)
            model = FeatureModel(file)
            self._backbones[name] = Backbone(model, self._codes(model))
        return self._backbones[name]

    def _codes(self, model: FeatureModel) -> UInt8:
        file = self._folder / f"{self._run.data.name}-{model.key.hex()[:12]}.npy"
        if not file.exists():
            pictures = (read_picture(each, model.network.input_shape) for each in self._pictures.files)
            np.save(file, np.concatenate([model.extractor.stored(picture_CHW[None]) for picture_CHW in pictures]))
        return np.asarray(np.load(file))
