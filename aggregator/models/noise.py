"""A backbone's features for pictures of random pixels, which `protocol.classifier.confidence` keeps unknown."""

from typing import Final

import numpy as np

from aggregator.merge.global_model import GlobalModel
from export.blas import one_thread
from export.reference import IntegerNetwork
from protocol.model.precision import Precision, UInt8

PICTURES: Final = 2
"""All such pictures have nearly the same features."""


def codes_of(integers: GlobalModel, precision: Precision) -> UInt8:
    """Return the feature codes [N, I] of a quantized model."""
    network = IntegerNetwork.of(integers.network, precision, integers.tensors(precision))
    features = network.architecture.layers[-1].inputs[0]
    rng = np.random.default_rng(list(b"noise"))
    pictures_NCHW = rng.integers(0, 256, (PICTURES, *network.architecture.input_shape), np.uint8)
    with one_thread():
        return np.array([network.activations(each[None])[features].ravel() for each in pictures_NCHW], np.uint8)
