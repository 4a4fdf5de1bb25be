"""Random changes to training pictures. They are drawn here, and applied with Pillow or by `edge.training.gpu`."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Self

import numpy as np
import numpy.typing as npt
from PIL import Image

from bitfleet.datasets import Dataset, Pictures
from bitfleet.datasets.dataset import Labels, Numbers
from bitfleet.protocol.classifier.flips import Turn, turned
from bitfleet.protocol.model.architecture import Shape

MAX_SHIFT: Final = 2
"""The augmentation shift in pixels: enough to prevent memorising a few hundred pictures, too small to crop objects."""
SMALLEST_CROP: Final = 0.6
"""The smallest random crop, as a fraction of each side."""
ZOOM: Final = (0.72, 1.14)
"""The part of each side that a `Variation` shows."""
SHIFT: Final = 0.1
SHEAR: Final = 0.08
CONTRAST: Final = 0.35
BRIGHTNESS: Final = 0.3
TINT: Final = 0.08
"""The largest changes that a `Variation` makes, as fractions."""

Float64 = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class View:
    """How training shows a picture: moved, then relit, then flipped. This class shows it unchanged.

    The point p of the view shows the point `matrix_22 @ p + offset_2` of the picture. Points are (x, y), in pixels from
    the top left corner, and the picture's edge repeats outwards. `contrast` scales the distance from the mean grey.
    """

    matrix_22: Float64 = field(default_factory=lambda: np.eye(2))
    offset_2: Float64 = field(default_factory=lambda: np.zeros(2))
    contrast: float = 1.0
    gain_C: Float64 = field(default_factory=lambda: np.ones(1))
    turn: Turn = Turn.NONE

    def of(self, picture_CHW: Pictures) -> Pictures:
        return picture_CHW


class Shift(View):
    """Moves a picture by whole pixels. That is safe for any picture. Flips are not: a mirrored 2 is not a digit."""

    @classmethod
    def draw(cls, rng: np.random.Generator) -> Self:
        down, right = rng.integers(0, 2 * MAX_SHIFT + 1, size=2) - MAX_SHIFT
        return cls(offset_2=np.array([right, down], np.float64))

    def of(self, picture_CHW: Pictures) -> Pictures:
        _, height, width = picture_CHW.shape
        left, top = self.offset_2.astype(int) + MAX_SHIFT
        return _padded(picture_CHW, MAX_SHIFT)[:, top : top + height, left : left + width]


class Crop(View):
    """Shows a part of a picture at full size.

    A solved classifier already fits its own pictures, even shifted ones, so they give almost no gradient. Crops do.
    """

    @classmethod
    def draw(cls, shape: Shape, rng: np.random.Generator) -> Self:
        size_2 = size_of(shape)
        cropped_2 = np.rint(size_2 * rng.uniform(SMALLEST_CROP, 1)).astype(int)
        top, left = rng.integers(0, (size_2 - cropped_2 + 1)[::-1])
        return cls(np.diag(cropped_2 / size_2), np.array([left, top], np.float64))

    def of(self, picture_CHW: Pictures) -> Pictures:
        size_2 = size_of(picture_CHW.shape)
        left, top = self.offset_2.astype(int)
        width, height = np.rint(self.matrix_22 @ size_2).astype(int)
        planes = map(Image.fromarray, picture_CHW[:, top : top + height, left : left + width])
        return np.stack([np.asarray(each.resize(tuple(size_2), Image.Resampling.BILINEAR)) for each in planes])


class Variation(View):
    """Shows a picture as another camera might on another day."""

    @classmethod
    def draw(cls, shape: Shape, rng: np.random.Generator) -> Self:
        size_2 = size_of(shape)
        matrix_22 = np.diag(rng.uniform(*ZOOM, 2)) + rng.uniform(-SHEAR, SHEAR, (2, 2))
        offset_2 = size_2 * (0.5 + rng.uniform(-SHIFT, SHIFT, 2)) - matrix_22 @ size_2 / 2
        contrast = 1 + rng.uniform(-CONTRAST, CONTRAST)
        gain_C = (1 + rng.uniform(-BRIGHTNESS, BRIGHTNESS)) * (1 + rng.uniform(-TINT, TINT, shape[0]))
        return cls(matrix_22, offset_2, contrast, gain_C)

    def of(self, picture_CHW: Pictures) -> Pictures:
        return turned(self._relit(self._moved(picture_CHW)), self.turn)

    def _moved(self, picture_CHW: Pictures) -> Pictures:
        size = tuple(size_of(picture_CHW.shape))
        margin = int(max(size)) // 4 + 1
        mapping = Image.Transform.AFFINE, np.column_stack([self.matrix_22, margin + self.offset_2]).ravel().tolist()
        planes = list(map(Image.fromarray, _padded(picture_CHW, margin)))
        if len(planes) == 3:  # the same result, with each pixel's position computed once
            moved = Image.merge("RGB", planes).transform(size, *mapping, Image.Resampling.BILINEAR)
            return np.asarray(moved).transpose(2, 0, 1)
        return np.stack([np.asarray(each.transform(size, *mapping, Image.Resampling.BILINEAR)) for each in planes])

    def _relit(self, picture_CHW: Pictures) -> Pictures:
        mean = float(picture_CHW.mean())
        levels = np.outer(self.gain_C, (np.arange(256) - mean) * self.contrast + mean)
        tables = np.rint(levels.clip(0, 255)).astype(np.uint8)
        return np.stack([table.take(plane_HW) for table, plane_HW in zip(tables, picture_CHW, strict=True)])


def variations(shape: Shape, turns_N: Numbers, rng: np.random.Generator) -> list[View]:
    """Draw a variation for each picture. It applies each of that picture's turns with a probability of one half."""
    views: list[View] = [Variation.draw(shape, rng) for _ in turns_N]
    if not turns_N.any():
        return views
    drawn = (turns_N & rng.integers(Turn.ALL + 1, size=len(turns_N))).tolist()
    return [replace(view, turn=Turn(turn)) for view, turn in zip(views, drawn, strict=True)]


@dataclass(frozen=True, slots=True)
class Batch:
    """Some pictures of a dataset, each with its view."""

    dataset: Dataset
    numbers_N: Numbers
    views: Sequence[View]

    @property
    def labels_N(self) -> Labels:
        return self.dataset.labels_N[self.numbers_N]

    def pictures(self) -> Pictures:
        pairs = zip(self.views, self.numbers_N, strict=True)
        return np.stack([view.of(self.dataset.pictures_NCHW[number]) for view, number in pairs])


def resized(pictures_NCHW: Pictures, shape: Shape) -> Pictures:
    """Reduce pictures to the input of a lower rung."""
    if pictures_NCHW.shape[1:] == shape:
        return pictures_NCHW
    planes = map(Image.fromarray, pictures_NCHW.reshape(-1, *pictures_NCHW.shape[2:]))
    size = shape[2], shape[1]
    return np.stack([np.asarray(each.resize(size, Image.Resampling.BICUBIC)) for each in planes]).reshape(-1, *shape)


def size_of(shape: Shape) -> Numbers:
    """Return a picture's width and height."""
    return np.array([shape[-1], shape[-2]])


def _padded(picture_CHW: Pictures, margin: int) -> Pictures:
    return np.pad(picture_CHW, ((0, 0), (margin, margin), (margin, margin)), mode="edge")
