"""The content of a foreign file, before it is matched with a network of ours."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt

from protocol.model.architecture import Shape

Arrays = Mapping[str, npt.NDArray[Any]]
"""Arrays by the names their file gives them."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The arrays in a checkpoint.

    Attributes:
        arrays: numeric arrays by name; bfloat16 is widened to float32.
        format: the file format, for display.
        input_shape: (C, H, W) of a picture, if the file specifies it.
    """

    arrays: Arrays = field(repr=False)
    format: str
    input_shape: Shape | None = None


def widened(bfloat16: npt.NDArray[np.uint16]) -> npt.NDArray[np.float32]:
    """Convert bfloat16, which NumPy lacks, to float32 by appending sixteen zero bits."""
    return (bfloat16.astype(np.uint32) << 16).view(np.float32)


def shape_in_words(shape: Shape) -> str:
    """Format a shape as 64×3×7×7, or as "a single number"."""
    return "×".join(map(str, shape)) or "a single number"
