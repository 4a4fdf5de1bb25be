"""The content of a foreign file, before it is matched with a network of ours."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.export.errors import ExportError
from bitfleet.protocol.model.architecture import Shape

Arrays = Mapping[str, npt.NDArray[Any]]
"""Arrays by the names their file gives them."""
_MAX_BYTES: Final = 1 << 30
"""The limit on all tensors of a file. A ResNet18 has 47 MB, and 750 MB at width 4."""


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


def require_size(total_bytes: int) -> None:
    """Call this before allocating: a small file can describe tensors of any size."""
    if total_bytes > _MAX_BYTES:
        raise ExportError(
            f"its tensors take {total_bytes // 10**6:,} MB or more: expected at most {_MAX_BYTES // 10**6:,} MB; save"
            " the weights of one network alone"
        )


def widened(bfloat16: npt.NDArray[np.uint16]) -> npt.NDArray[np.float32]:
    """Convert bfloat16, which NumPy lacks, to float32 by appending sixteen zero bits."""
    return (bfloat16.astype(np.uint32) << 16).view(np.float32)


def shape_in_words(shape: Shape) -> str:
    """Format a shape as 64×3×7×7, or as "a single number"."""
    return "×".join(map(str, shape)) or "a single number"
