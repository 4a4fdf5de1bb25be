"""Read a checkpoint in any supported format: PyTorch, safetensors, NumPy or ONNX.

The safetensors layout (https://github.com/huggingface/safetensors#format):

    uint64 length of the header, little-endian
    JSON   {name: {"dtype": "F32", "shape": [64, 3, 7, 7], "data_offsets": [begin, end]}, …}, perhaps "__metadata__"
    bytes  of all tensors, little-endian, row by row; offsets count from here

The format is so simple that it is read here; the safetensors package cannot read bfloat16 into numpy.
"""

import json
import struct
import zipfile
from collections.abc import Callable
from math import prod
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from numpy.lib.npyio import NpzFile

from export.errors import ExportError
from export.foreign.found import Checkpoint, widened
from export.foreign.onnx_file import read_onnx
from export.foreign.torch_file import read_torch

MAX_HEADER_BYTES: Final = 8 << 20
"""The safetensors header of a ResNet18 has 15 kB."""
_LFS_POINTER: Final = b"version https://git-lfs"
METADATA: Final = "__metadata__"
DTYPES: Final[dict[str, np.dtype[Any]]] = {
    "F64": np.dtype("<f8"),
    "F32": np.dtype("<f4"),
    "F16": np.dtype("<f2"),
    "BF16": np.dtype("<u2"),
    "I64": np.dtype("<i8"),
    "I32": np.dtype("<i4"),
    "I16": np.dtype("<i2"),
    "I8": np.dtype("i1"),
    "U8": np.dtype("u1"),
    "BOOL": np.dtype("?"),
}


def read_safetensors(path: Path) -> Checkpoint:
    """Read every tensor in a safetensors file.

    Raises:
        ExportError: it is truncated, its header is wrong, or it has numbers of an unknown type.
        OSError: it cannot be read.
    """
    data = path.read_bytes()
    if len(data) < 8:
        raise ExportError(f"{len(data)} bytes are not a safetensors file")
    (length,) = struct.unpack_from("<Q", data)
    if length > min(MAX_HEADER_BYTES, len(data) - 8):
        raise ExportError(f"safetensors header of {length} bytes in a file of {len(data)}: truncated or wrong format")
    try:
        header = json.loads(data[8 : 8 + length])
    except (ValueError, RecursionError) as error:
        raise ExportError(f"safetensors header is not JSON: {error}") from error
    if not isinstance(header, dict):
        raise ExportError("safetensors header is not a JSON object")
    body = memoryview(data)[8 + length :]
    entries = {name: entry for name, entry in header.items() if name != METADATA}
    return Checkpoint({name: _tensor(body, name, entry) for name, entry in entries.items()}, "safetensors")


def _tensor(body: memoryview, name: str, entry: Any) -> npt.NDArray[Any]:
    try:
        dtype, shape, (begin, end) = entry["dtype"], tuple(entry["shape"]), entry["data_offsets"]
        known = DTYPES[dtype]
    except (KeyError, TypeError, ValueError) as error:
        raise ExportError(f"tensor {name}: {entry!r:.80}: expected dtype, shape and data_offsets") from error
    numbers = (*shape, begin, end)
    if not all(type(number) is int and number >= 0 for number in numbers):
        raise ExportError(f"tensor {name}: shape {list(shape)} at {begin}:{end}: expected whole numbers of 0 or more")
    if end > len(body) or end - begin != prod(shape) * known.itemsize:
        raise ExportError(
            f"tensor {name}: {dtype}{list(shape)} takes {prod(shape) * known.itemsize} bytes:"
            f" found {begin} to {end} of {len(body)}"
        )
    values = np.frombuffer(body[begin:end], known).reshape(shape)
    return widened(values) if dtype == "BF16" else values


def _read_npz(path: Path) -> Checkpoint:
    try:
        with path.open("rb") as stream, NpzFile(stream, allow_pickle=False) as archive:
            return Checkpoint({name: archive[name] for name in archive.files}, "numpy archive")
    except (ValueError, OSError, EOFError, zipfile.BadZipFile, AttributeError) as error:
        raise ExportError(f"not an .npz file of arrays: {error}") from error


READERS: Final[dict[str, Callable[[Path], Checkpoint]]] = {
    ".npz": _read_npz,
    ".onnx": read_onnx,
    ".pt": read_torch,
    ".pth": read_torch,
    ".bin": read_torch,
    ".ckpt": read_torch,
    ".tar": read_torch,
    ".safetensors": read_safetensors,
}
"""Readers by file suffix. Many training scripts use `.tar` for files from `torch.save`."""


def read_checkpoint(path: Path) -> Checkpoint:
    """Read a foreign file. Nothing in it is ever run.

    Raises:
        ExportError: it is damaged, of an unknown kind, or holds more than arrays.
        OSError: it cannot be read.
    """
    reader = READERS.get(path.suffix.lower())
    if reader is None:
        raise ExportError(f"{path} ends in {path.suffix!r}: expected one of {', '.join(READERS)}")
    with path.open("rb") as file:  # also raises the same OSError for a missing file in every format
        if file.read(len(_LFS_POINTER)) == _LFS_POINTER:
            raise ExportError(f"{path} is a Git LFS pointer: fetch the weights with git lfs pull, or download them")
    try:
        return reader(path)
    except ExportError as error:
        raise ExportError(f"{path}: {error}") from error
