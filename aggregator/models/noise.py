"""A backbone's features for pictures of noise, which show how far away unrelated pictures are."""

from typing import Final

import numpy as np

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.export.blas import one_thread
from bitfleet.export.reference import IntegerNetwork
from bitfleet.protocol.classifier.noise import noise_pictures
from bitfleet.protocol.classifier.regions import OF_RANDOM_PIXELS
from bitfleet.protocol.model.precision import Precision, UInt8

PICTURES: Final = OF_RANDOM_PIXELS
"""Of each kind. All such pictures have nearly the same features."""


def codes_of(integers: GlobalModel, precision: Precision) -> UInt8:
    """Return the feature codes [N, I] of a quantized model."""
    network = IntegerNetwork.of(integers.network, precision, integers.tensors(precision))
    features = network.architecture.layers[-1].inputs[0]
    pictures_NCHW = noise_pictures(network.architecture.input_shape)
    with one_thread():
        return np.array([network.activations(each[None])[features].ravel() for each in pictures_NCHW], np.uint8)
