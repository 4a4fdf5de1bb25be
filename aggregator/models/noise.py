"""A backbone's features for pictures of noise, which show how far away unrelated pictures are.

Some backbones put random pixels much further away than any photograph, so there are smooth clouds too.
"""

from typing import Final

import numpy as np
from PIL import Image

from aggregator.merge.global_model import GlobalModel
from export.blas import one_thread
from export.reference import IntegerNetwork
from protocol.classifier._regions import OF_RANDOM_PIXELS
from protocol.model.architecture import Shape
from protocol.model.precision import Precision, UInt8

PICTURES: Final = OF_RANDOM_PIXELS
"""Of each kind. All such pictures have nearly the same features."""
_CLOUD_GRIDS: Final = (2, 4, 8, 16, 32, 64)
"""A cloud adds up enlarged random pictures with these sides. Like a photograph, it has detail of every size."""
_CLOUD_CONTRAST: Final = 0.3
_GREY: Final = 128


def codes_of(integers: GlobalModel, precision: Precision) -> UInt8:
    """Return the feature codes [N, I] of a quantized model."""
    network = IntegerNetwork.of(integers.network, precision, integers.tensors(precision))
    features = network.architecture.layers[-1].inputs[0]
    pictures_NCHW = _pictures(network.architecture.input_shape)
    with one_thread():
        return np.array([network.activations(each[None])[features].ravel() for each in pictures_NCHW], np.uint8)


def _pictures(shape: Shape) -> UInt8:
    """Return pictures of random pixels, followed by clouds."""
    channels, height, width = shape
    rng = np.random.default_rng(list(b"noise"))
    random_NCHW = rng.integers(0, 256, (PICTURES, *shape), np.uint8)
    planes = [_cloud(rng, height, width) for _ in range(PICTURES * channels)]
    return np.concatenate([random_NCHW, np.reshape(planes, random_NCHW.shape)])


def _cloud(rng: np.random.Generator, height: int, width: int) -> UInt8:
    grids = (Image.fromarray(rng.integers(0, 256, (side, side), np.uint8)) for side in _CLOUD_GRIDS)
    layers_LHW = np.array([grid.resize((width, height)) for grid in grids], np.float32) - _GREY
    return np.asarray((_GREY + _CLOUD_CONTRAST * layers_LHW.sum(axis=0)).clip(0, 255), np.uint8)
