"""What a device would learn without the fleet: a classifier from only its own pictures, on the same model file."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import numpy as np

from bitfleet.datasets.dataset import DataError
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.evaluation import Evaluation
from bitfleet.export.blas import one_thread
from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.precision import UInt8
from bitfleet.simulation.local.photo_fleet import Photographs


def accuracy_alone(file: Path, own: Photographs, tested: Evaluation) -> float:
    """Return the accuracy on the pictures of `tested`. A device with one class would always predict that class."""
    model = FeatureModel(file)
    learned = list(_readable(model, own))
    names_K, labels_N = np.unique([name for name, _ in learned], return_inverse=True)
    true_M = np.array([each.label for each in tested.predictions])
    if len(names_K) < ridge.LEAST_CLASSES:
        return float(np.isin(true_M, names_K).mean())
    test_MI = model.scale.real(np.stack([_codes(model, Path(each.picture)) for each in tested.predictions]))
    with one_thread():
        sums = FeatureSums.of(np.stack([codes_I for _, codes_I in learned]), labels_N, np.zeros_like(labels_N))
        layer_KJ = ridge.solve(sums, float(model.scale.step), roots_of(model.network)).layer_KJ
    names = names_K.tolist()
    labels_M = np.array([names.index(name) if name in names else -1 for name in true_M])
    return LinearClassifier(tuple(names), layer_OJ=layer_KJ).test(test_MI, labels_M).accuracy


def _readable(model: FeatureModel, photographs: Photographs) -> Iterator[tuple[str, UInt8]]:
    for name, files in photographs.items():
        for file in files:
            with suppress(DataError):
                yield name, _codes(model, file)


def _codes(model: FeatureModel, picture: Path) -> UInt8:
    return model.extractor.stored(read_picture(picture, model.network.input_shape)[None])[0]
