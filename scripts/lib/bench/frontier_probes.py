"""Linear classifiers on the features of other networks, with the turned pictures that a fleet has chosen.

Shapes: N training pictures and their copies, M test pictures, I features, K classes, C channels, G cells of the grid.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np
from PIL import Image

from bench.frontier_peers import Peer, onnx_of
from bitfleet.aggregator.jobs.pretrained.layout import PICTURES as SYNTHETIC_PICTURES
from bitfleet.datasets.fit import fit_picture
from bitfleet.export import ort
from bitfleet.export.calibration import synthetic
from bitfleet.export.writer import PICTURES
from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.classifier.flips import Turn, turned
from bitfleet.protocol.classifier.ridge import LAYOUT_RIDGE, layout_ridge
from bitfleet.protocol.model.feature_layers import cell_weights
from bitfleet.protocol.model.precision import Float32, UInt8
from bitfleet.protocol.networks.spec import LAYOUT_CHANNELS
from bitfleet.simulation.local.photo_fleet import found_in

STRENGTHS: Final = (0.1, 0.3, 1.0, 3.0, 10.0)
"""Multiples of the fleet's ridge penalty."""


@dataclass(frozen=True)
class Pictures:
    """Labelled pictures. One and its turned copies together have the weight 1."""

    pixels: Sequence[UInt8]
    labels_N: Int64
    weights_N: Float32


def read(folder: Path, classes: Sequence[str], pixels: int, turns: Mapping[str, int]) -> Pictures:
    pictures = []
    labels = []
    weights = []
    for name, files in found_in(folder).items():
        views = [Turn.NONE, *Turn(turns.get(name, 0))]
        for file in files:
            with Image.open(file) as image:
                picture_CHW = fit_picture(image, (3, pixels, pixels))
            pictures += [turned(picture_CHW, view) for view in views]
            labels += [classes.index(name)] * len(views)
            weights += [1 / len(views)] * len(views)
    return Pictures(pictures, np.array(labels), np.array(weights, np.float32))


class Probe:
    """A network in plain ONNX Runtime. A cut one gets our features: roots of means, and a layout."""

    def __init__(self, peer: Peer, pixels: int) -> None:
        self._session = ort.session(onnx_of(peer, pixels), standard=True)
        self._roots = 0
        if peer.is_cut:
            outputs = [self._run(each) for each in synthetic.pictures(SYNTHETIC_PICTURES, (3, pixels, pixels))]
            cells = np.concatenate([_cells(where) for _, where in outputs], axis=1)
            self._axes = np.linalg.eigh(np.cov(cells))[1][:, -LAYOUT_CHANNELS:].T
            self._roots = outputs[0][0].size

    def accuracies(self, train: Pictures, test: Pictures) -> list[float]:
        """Return the percentage of correct test pictures for each of `STRENGTHS`."""
        x_NI = np.array([self._features(each) for each in train.pixels], np.float64)
        test_MI = np.array([self._features(each) for each in test.pixels], np.float64)
        y_NK = np.eye(train.labels_N.max() + 1)[train.labels_N]
        mean_I = np.average(x_NI, 0, train.weights_N)
        mean_K = np.average(y_NK, 0, train.weights_N)
        x_NI -= mean_I
        variance_I = x_NI.var(axis=0)
        scaled_NI = x_NI / (layout_ridge(variance_I, self._roots) if self._roots else LAYOUT_RIDGE * variance_I.sum())
        products_NN = x_NI @ scaled_NI.T
        products_MN = (test_MI - mean_I) @ scaled_NI.T
        found = []
        for strength in STRENGTHS:
            dual_NK = np.linalg.solve(products_NN + np.diag(strength / train.weights_N), y_NK - mean_K)
            found.append(100 * float(np.mean((products_MN @ dual_NK + mean_K).argmax(axis=1) == test.labels_N)))
        return found

    def _features(self, picture_CHW: UInt8) -> Float32:
        outputs = self._run(picture_CHW)
        means_C = outputs[0].ravel()
        if not self._roots:
            return means_C
        return np.append(np.sign(means_C) * np.sqrt(np.abs(means_C)), self._axes @ _cells(outputs[1]))

    def _run(self, picture_CHW: UInt8) -> list[Float32]:
        return [each[0] for each in self._session.run(None, {PICTURES: picture_CHW[None]})]


def _cells(x_CHW: Float32) -> Float32:
    """Average over the grid, float32[C, G]."""
    return np.asarray(x_CHW.reshape(len(x_CHW), -1) @ cell_weights(x_CHW.shape), np.float32)
