"""Named arrays and plain values in one file, for the trainer's tasks and results, and for residuals.

The file is a msgpack map {"values": {…}, "arrays": {name: [dtype, shape, bytes]}, "checksum": uint32}. Its last four
bytes are the CRC-32 of all others; earlier releases wrote none. A network has about a hundred mostly small arrays,
which would take forty times as long to read from an `.npz`.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import msgpack
import numpy as np
import numpy.typing as npt

from bitfleet.common.files.writing import write_atomic

Arrays = dict[str, npt.NDArray[Any]]
_BIN_32: Final = b"\xc6"
"""In msgpack, this is followed by a length of four bytes, and then that many bytes."""
_UINT_32: Final = b"\xce"
_CHECKSUM_BYTES: Final = 4


class DamagedArrays(ValueError):
    """The file is incomplete or damaged, or was not written by `write_arrays`."""


def write_arrays(
    path: Path, arrays: Mapping[str, npt.NDArray[Any]], values: Mapping[str, Any], *, lasting: bool
) -> None:
    write_atomic(path, *pack_arrays(arrays, values), lasting=lasting)


def pack_arrays(arrays: Mapping[str, npt.NDArray[Any]], values: Mapping[str, Any]) -> list[bytes | memoryview]:
    """Return the file in pieces, which leave the arrays where they are. Joining them would take more memory."""
    packer = msgpack.Packer()
    pieces: list[bytes | memoryview] = [packer.pack_map_header(3), *map(packer.pack, ("values", values, "arrays"))]
    pieces.append(packer.pack_map_header(len(arrays)))
    for name, array in arrays.items():
        pieces += packer.pack(name), packer.pack_array_header(3), packer.pack(array.dtype.str), packer.pack(array.shape)
        pieces += _BIN_32 + array.nbytes.to_bytes(4), array.ravel().view(np.uint8).data
    pieces += packer.pack("checksum"), _UINT_32
    checksum = 0
    for piece in pieces:
        checksum = crc32(piece, checksum)
    return [*pieces, checksum.to_bytes(_CHECKSUM_BYTES)]


def read_arrays(path: Path) -> tuple[Arrays, dict[str, Any]]:
    """Return the read-only arrays and the values. Raises OSError or DamagedArrays."""
    try:
        found = _unpack_checked(path.read_bytes())
        arrays = {
            name: np.frombuffer(data, np.dtype(dtype)).reshape(shape)
            for name, (dtype, shape, data) in found["arrays"].items()
        }
        return arrays, dict(found["values"])
    except (ValueError, TypeError, KeyError, AttributeError, SyntaxError) as error:
        raise DamagedArrays(f"{path}: cannot be read as arrays: {error!r}") from error


def _unpack_checked(data: bytes) -> Any:
    """Any third key counts as the checksum, since its name may be damaged too."""
    found = msgpack.unpackb(data)
    has_checksum = found.keys() != {"values", "arrays"}
    if has_checksum and crc32(memoryview(data)[:-_CHECKSUM_BYTES]) != int.from_bytes(data[-_CHECKSUM_BYTES:]):
        raise ValueError("wrong checksum")
    return found
