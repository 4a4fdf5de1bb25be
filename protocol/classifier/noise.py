"""Pictures of noise, whose features show how far away unrelated pictures are (`regions`).

Some backbones put random pixels much further away than any photograph, so there are smooth clouds too.
"""

from typing import Final

import numpy as np
from PIL import Image

from bitfleet.protocol.classifier.regions import OF_RANDOM_PIXELS
from bitfleet.protocol.model.architecture import Shape
from bitfleet.protocol.model.precision import UInt8

_CLOUD_GRIDS: Final = (2, 4, 8, 16, 32, 64)
"""A cloud adds up enlarged random pictures with these sides. Like a photograph, it has detail of every size."""
_CLOUD_CONTRAST: Final = 0.3
_GREY: Final = 128


def noise_pictures(shape: Shape) -> UInt8:
    """Return pictures of random pixels, followed by as many clouds."""
    channels, height, width = shape
    rng = np.random.default_rng(list(b"noise"))
    random_NCHW = rng.integers(0, 256, (OF_RANDOM_PIXELS, *shape), np.uint8)
    planes = [_cloud(rng, height, width) for _ in range(OF_RANDOM_PIXELS * channels)]
    return np.concatenate([random_NCHW, np.reshape(planes, random_NCHW.shape)])


def _cloud(rng: np.random.Generator, height: int, width: int) -> UInt8:
    grids = (Image.fromarray(rng.integers(0, 256, (side, side), np.uint8)) for side in _CLOUD_GRIDS)
    layers_LHW = np.array([grid.resize((width, height)) for grid in grids], np.float32) - _GREY
    return np.asarray((_GREY + _CLOUD_CONTRAST * layers_LHW.sum(axis=0)).clip(0, 255), np.uint8)
