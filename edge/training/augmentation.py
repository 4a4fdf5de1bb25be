"""Random changes to training pictures."""

from typing import Final

import numpy as np
from PIL import Image

from bitfleet.datasets import Pictures
from bitfleet.datasets.dataset import Numbers
from bitfleet.protocol.classifier.flips import Turn, turned
from bitfleet.protocol.model.architecture import Shape

MAX_SHIFT: Final = 2
"""The augmentation shift in pixels: enough to prevent memorising a few hundred pictures, too small to crop objects."""
SMALLEST_CROP: Final = 0.6
"""The smallest random crop, as a fraction of each side."""
ZOOM: Final = (0.72, 1.14)
"""The part of each side that `varied` shows."""
SHIFT: Final = 0.1
SHEAR: Final = 0.08
CONTRAST: Final = 0.35
BRIGHTNESS: Final = 0.3
TINT: Final = 0.08
"""The largest changes that `varied` makes, as fractions."""


def shifted(pictures_NCHW: Pictures, rng: np.random.Generator) -> Pictures:
    """Shift each picture by up to `MAX_SHIFT` pixels along both axes, repeating the edge pixels.

    Shifts are safe for any picture. Flips are not: a mirrored 2 is not a digit.
    """
    count, _, height, width = pictures_NCHW.shape
    margin = (MAX_SHIFT, MAX_SHIFT)
    padded = np.pad(pictures_NCHW, ((0, 0), (0, 0), margin, margin), mode="edge")
    offsets_N2 = rng.integers(0, 2 * MAX_SHIFT + 1, size=(count, 2))
    pairs = zip(padded, offsets_N2, strict=True)
    return np.stack([picture[:, y : y + height, x : x + width] for picture, (y, x) in pairs])


def cropped(pictures_NCHW: Pictures, rng: np.random.Generator) -> Pictures:
    """Return a random crop of each picture, scaled back to full size.

    A solved classifier already fits its own pictures, even shifted ones, so they give almost no gradient. Crops do.
    """
    size = pictures_NCHW.shape[2:]
    result_NCHW = np.empty_like(pictures_NCHW)
    for picture_CHW, result_CHW in zip(pictures_NCHW, result_NCHW, strict=True):
        fraction = rng.uniform(SMALLEST_CROP, 1)
        height, width = (round(side * fraction) for side in size)
        top, left = rng.integers(0, (size[0] - height + 1, size[1] - width + 1))
        for plane_HW, result_HW in zip(picture_CHW, result_CHW, strict=True):
            crop = Image.fromarray(plane_HW[top : top + height, left : left + width])
            result_HW[:] = crop.resize(size[::-1], Image.Resampling.BILINEAR)
    return result_NCHW


def varied(pictures_NCHW: Pictures, rng: np.random.Generator) -> Pictures:
    """Show each picture as another camera might on another day: moved, scaled and relit."""
    return np.stack([_relit(_moved(picture_CHW, rng), rng) for picture_CHW in pictures_NCHW])


def flipped(pictures_NCHW: Pictures, turns_N: Numbers, rng: np.random.Generator) -> Pictures:
    """Apply each of a picture's turns with a probability of one half."""
    if not turns_N.any():
        return pictures_NCHW
    drawn = (turns_N & rng.integers(Turn.ALL + 1, size=len(turns_N))).tolist()
    return np.stack([turned(picture_CHW, Turn(each)) for picture_CHW, each in zip(pictures_NCHW, drawn, strict=True)])


def resized(pictures_NCHW: Pictures, shape: Shape) -> Pictures:
    """Reduce pictures to the input of a lower rung."""
    if pictures_NCHW.shape[1:] == shape:
        return pictures_NCHW
    planes = map(Image.fromarray, pictures_NCHW.reshape(-1, *pictures_NCHW.shape[2:]))
    size = shape[2], shape[1]
    return np.stack([np.asarray(each.resize(size, Image.Resampling.BICUBIC)) for each in planes]).reshape(-1, *shape)


def _moved(picture_CHW: Pictures, rng: np.random.Generator) -> Pictures:
    size_2 = np.array(picture_CHW.shape[:0:-1])
    margin = int(size_2.max()) // 4 + 1
    matrix_22 = np.diag(rng.uniform(*ZOOM, 2)) + rng.uniform(-SHEAR, SHEAR, (2, 2))
    offset_2 = margin + size_2 * (0.5 + rng.uniform(-SHIFT, SHIFT, 2)) - matrix_22 @ size_2 / 2
    mapping = Image.Transform.AFFINE, np.column_stack([matrix_22, offset_2]).ravel().tolist()
    planes = list(map(Image.fromarray, np.pad(picture_CHW, ((0, 0), (margin, margin), (margin, margin)), mode="edge")))
    if len(planes) == 3:  # the same result, with each pixel's position computed once
        moved = Image.merge("RGB", planes).transform(tuple(size_2), *mapping, Image.Resampling.BILINEAR)
        return np.asarray(moved).transpose(2, 0, 1)
    return np.stack([np.asarray(each.transform(tuple(size_2), *mapping, Image.Resampling.BILINEAR)) for each in planes])


def _relit(picture_CHW: Pictures, rng: np.random.Generator) -> Pictures:
    mean = float(picture_CHW.mean())
    contrast = 1 + rng.uniform(-CONTRAST, CONTRAST)
    gain_C = (1 + rng.uniform(-BRIGHTNESS, BRIGHTNESS)) * (1 + rng.uniform(-TINT, TINT, len(picture_CHW)))
    tables = np.rint(np.outer(gain_C, (np.arange(256) - mean) * contrast + mean).clip(0, 255)).astype(np.uint8)
    return np.stack([table.take(plane_HW) for table, plane_HW in zip(tables, picture_CHW, strict=True)])
