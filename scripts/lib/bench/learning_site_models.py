"""The models of `scripts/bench/learning --by-site`.

A backbone comes from a real fleet, and is kept with its features. The classifiers are fitted to those features by the
functions of the aggregator and the agent, without flips and without the test for `unknown`.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import sha256
from pathlib import Path

import numpy as np

from bench.learning_fleet import file_of_fleet
from bench.learning_runs import Run
from bench.learning_site_trials import Site, SiteSet, Trial
from edge.classifier.feature_model import FeatureModel
from edge.data import DataError
from edge.data.groups import groups_of
from edge.data.picture_file import read_picture
from export.files import write_together
from protocol.classifier import ridge
from protocol.classifier._site import MOST_UNLABELLED, Adapter, has_other_sites
from protocol.classifier.feature_sums import COARSENESS_BITS, FeatureSums, Int64, coarse
from protocol.classifier.rows import Rows
from protocol.model.pooling import roots_of
from protocol.model.precision import Float32, UInt8


@dataclass(frozen=True)
class Backbone:
    """A model file, and its codes for all pictures of a set."""

    model: FeatureModel
    codes_AI: UInt8

    @cached_property
    def x_AI(self) -> Float32:
        return self.model.scale.real(self.codes_AI)


class SiteModels:
    """Makes and tests the models of one set. `folder` keeps the backbones."""

    def __init__(self, run: Run, pictures: SiteSet, folder: Path) -> None:
        self._run = run
        self._pictures = pictures
        self._folder = folder
        self._backbones = dict[str, Backbone]()
        self._folds = dict[bytes, Int64]()
        folder.mkdir(parents=True, exist_ok=True)

    def pretrained_features(self) -> Float32:
        return self._pretrained.x_AI

    def accuracies(self, site: Site, trial: Trial, fleet: Sequence[Site]) -> tuple[float, float]:
        """Return the percent right of a fleet's common classifier, and of the site's own."""
        labelled = {each.name: trial.labelled_L if each is site else each.train_N for each in fleet}
        labelled = {name: numbers_N for name, numbers_N in labelled.items() if len(numbers_N)}
        numbers_N = np.concatenate(list(labelled.values()))
        labels_A = self._pictures.labels_A
        truth_M = labels_A[trial.tested_M]
        if len(set(labels_A[numbers_N])) < ridge.LEAST_CLASSES:  # it is credited with always naming its one class
            return (100 * float(np.mean(truth_M == labels_A[numbers_N[0]])),) * 2
        backbone = self._backbone(self._run, labelled) if self._run.trains else self._pretrained
        folds_N = np.concatenate([self._folds_of(each) for each in labelled.values()])
        sums = FeatureSums.of(backbone.codes_AI[numbers_N], labels_A[numbers_N], folds_N)
        solved = ridge.solve(sums, float(backbone.model.scale.step), roots_of(backbone.model.network))

        def accuracy(layer_KJ: ridge.Float64) -> float:
            scores_MK = backbone.x_AI[trial.tested_M] @ layer_KJ[:, :-1].T + layer_KJ[:, -1]
            return 100 * float(np.mean(solved.labels_K[scores_MK.argmax(axis=1)] == truth_M))

        own_KJ = self._own_classifier(backbone, solved, trial, sums.count)
        return accuracy(solved.layer_KJ), accuracy(own_KJ)

    def _own_classifier(
        self, backbone: Backbone, solved: ridge.Solved, trial: Trial, fleet_pictures: int
    ) -> ridge.Float64:
        """Adapt the fleet's classifier as the site's agent does."""
        model = backbone.model
        adapter = Adapter(solved.held_out, float(model.scale.step) * (1 << COARSENESS_BITS), roots_of(model.network))
        labelled_L = trial.labelled_L
        x_LJ = np.column_stack([coarse(backbone.codes_AI[labelled_L]), np.ones(len(labelled_L))])
        own = Rows(x_LJ, self._pictures.labels_A[labelled_L], self._folds_of(labelled_L))
        layer_KJ = adapter.adapted(own) if has_other_sites(len(labelled_L), fleet_pictures) else solved.layer_KJ
        unlabelled_UI = coarse(backbone.codes_AI[trial.unlabelled_U[:MOST_UNLABELLED]]).astype(np.float64)
        change_KJ = adapter.guessed_change(own, unlabelled_UI)
        return layer_KJ if change_KJ is None else layer_KJ + change_KJ

    def _folds_of(self, numbers_N: Int64) -> Int64:
        """Divide a device's labelled pictures into folds."""
        if not len(numbers_N):
            return numbers_N
        key = numbers_N.tobytes()
        if key not in self._folds:
            files = [self._pictures.files[number] for number in numbers_N]
            self._folds[key] = groups_of(files, self._pictures.labels_A[numbers_N]).folds_N
        return self._folds[key]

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
                onnx = file_of_fleet(run, devices, self._folder)
                if onnx is None and run.trains:  # too few pictures to validate on, or to fine-tune
                    return self._pretrained
                if onnx is None:
                    raise DataError(f"{run.data}: too few pictures to make {run.rungs[0]}")
                write_together({file: onnx})
            model = FeatureModel(file)
            self._backbones[name] = Backbone(model, self._codes(model))
        return self._backbones[name]

    def _codes(self, model: FeatureModel) -> UInt8:
        file = self._folder / f"{self._run.data.name}-{model.key.hex()[:12]}.npy"
        if not file.exists():
            pictures = (read_picture(each, model.network.input_shape) for each in self._pictures.files)
            np.save(file, np.concatenate([model.extractor.stored(picture_CHW[None]) for picture_CHW in pictures]))
        return np.asarray(np.load(file))
