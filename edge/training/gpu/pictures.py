"""Keeps a dataset on the GPU, and applies the views of `edge.training.augmentation` there.

The result differs from Pillow's by rounding, and in the outermost pixels of a crop.
"""

from typing import Final

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from bitfleet.datasets import Dataset
from bitfleet.edge.training.augmentation import Batch, Float64, View, size_of
from bitfleet.protocol.classifier.flips import Turn
from bitfleet.protocol.model.architecture import Shape

_WHITE: Final = 255


class ResidentPictures:
    """A batch reaches the GPU as a table, with a row for each picture: its number, mapping, contrast and gains."""

    def __init__(self, dataset: Dataset, device: str) -> None:
        self._pictures_NCHW = torch.tensor(dataset.pictures_NCHW, device=device)
        self._labels_N = torch.tensor(dataset.labels_N, device=device)
        self._shape = dataset.pictures_NCHW.shape[1:]
        self._points_HW3 = torch.tensor(_points(self._shape), dtype=torch.float32, device=device)

    def table_of(self, batch: Batch) -> Tensor:
        """Return the table on the host."""
        pairs = zip(batch.numbers_N, batch.views, strict=True)
        return torch.from_numpy(np.array([self._row(number, view) for number, view in pairs], np.float32))

    def _row(self, number: int, view: View) -> list[float]:
        return [number, *_mapping(view, self._shape).flat, view.contrast, *np.resize(view.gain_C, self._shape[0])]

    def shown(self, table_NX: Tensor, shape: Shape) -> tuple[Tensor, Tensor]:
        """Return a table's pictures in this shape, as whole numbers in float32, and their labels."""
        numbers_N1, mapping_N6, contrast_N1, gain_NC = table_NX.tensor_split((1, 7, 8), dim=1)
        numbers_N = numbers_N1.flatten().long()
        sources_NHW2 = (self._points_HW3[:, :, None] * mapping_N6.reshape(-1, 1, 1, 2, 3)).sum(-1)
        plain_NCHW = self._pictures_NCHW[numbers_N].float()
        x = functional.grid_sample(plain_NCHW, sources_NHW2, padding_mode="border", align_corners=False)
        mean = x.mean((1, 2, 3), keepdim=True)
        x = _as_levels(mean.lerp(x, contrast_N1[..., None, None]).mul_(gain_NC[..., None, None]))
        if shape != self._shape:
            x = _as_levels(functional.interpolate(x, shape[1:], mode="bicubic", antialias=True))
        return x, self._labels_N[numbers_N]


def _as_levels(x: Tensor) -> Tensor:
    return x.clamp_(0, _WHITE).round_()


def _points(shape: Shape) -> Float64:
    """Return (x, y, 1) for the centre of each pixel. As in `grid_sample`, the picture reaches from −1 to 1."""
    x_HW, y_HW = np.meshgrid(*((2 * np.arange(side) + 1) / side - 1 for side in size_of(shape)))
    return np.stack([x_HW, y_HW, np.ones_like(x_HW)], axis=-1)


def _mapping(view: View, shape: Shape) -> Float64:
    """Return the 2×3 matrix that takes a point of the view to its source, including the flips."""
    size_2 = size_of(shape)
    matrix_22 = view.matrix_22 * size_2 / size_2[:, None]
    offset_2 = matrix_22.sum(1) + 2 * view.offset_2 / size_2 - 1
    matrix_22 *= [-1 if flip in view.turn else 1 for flip in (Turn.HORIZONTAL, Turn.VERTICAL)]
    return np.column_stack([matrix_22[:, ::-1] if Turn.DIAGONAL in view.turn else matrix_22, offset_2])
