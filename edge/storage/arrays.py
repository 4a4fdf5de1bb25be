"""Named arrays and plain values in one file, for the trainer's tasks and results, and for residuals.

The file is a msgpack map {"values": {…}, "arrays": {name: [dtype, shape, bytes]}}. A network has about a hundred mostly
small arrays, which would take forty times as long to read from an `.npz`.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgpack
import numpy as np
import numpy.typing as npt

from edge.storage.files import write_atomic

Arrays = dict[str, npt.NDArray[Any]]
_BIN_32: Final = b"\xc6"
"""In msgpack, this is followed by a length of four bytes, and then that many bytes."""


class DamagedArrays(ValueError):
    """The file is incomplete, or was not written by `write_arrays`."""


def write_arrays(
    path: Path, arrays: Mapping[str, npt.NDArray[Any]], values: Mapping[str, Any], *, lasting: bool
) -> None:
    """Write the arrays from where they are. Packing them first would take three times their memory."""
    packer = msgpack.Packer()
    pieces: list[bytes | memoryview] = [packer.pack_map_header(2), *map(packer.pack, ("values", values, "arrays"))]
    pieces.append(packer.pack_map_header(len(arrays)))
    for name, array in arrays.items():
        pieces += packer.pack(name), packer.pack_array_header(3), packer.pack(array.dtype.str), packer.pack(array.shape)
        pieces += _BIN_32 + array.nbytes.to_bytes(4), array.ravel().view(np.uint8).data
    write_atomic(path, *pieces, lasting=lasting)


def read_arrays(path: Path) -> tuple[Arrays, dict[str, Any]]:
    """Return the read-only arrays and the values. Raises OSError or DamagedArrays."""
    try:
        found = msgpack.unpackb(path.read_bytes())
        arrays = {
            name: np.frombuffer(data, np.dtype(dtype)).reshape(shape)
            for name, (dtype, shape, data) in found["arrays"].items()
        }
        return arrays, dict(found["values"])
    except (ValueError, TypeError, KeyError, AttributeError, SyntaxError) as error:
        raise DamagedArrays(f"{path}: cannot be read as arrays: {error!r}") from error
