"""Read a checkpoint in any supported format: PyTorch, safetensors, NumPy or ONNX. Its content tells which.

The safetensors layout (https://github.com/huggingface/safetensors#format):

    uint64 length of the header, little-endian
    JSON   {name: {"dtype": "F32", "shape": [64, 3, 7, 7], "data_offsets": [begin, end]}, …}, perhaps "__metadata__"
    bytes  of all tensors, little-endian, row by row; offsets count from here

The format is so simple that it is read here; the safetensors package cannot read bfloat16 into numpy.
"""

import json
import struct
import zipfile
import zlib
from collections.abc import Callable
from math import prod
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from numpy.lib.npyio import NpzFile

from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.found import Checkpoint, require_size, widened
from bitfleet.export.foreign.onnx_file import read_onnx
from bitfleet.export.foreign.torch_file import DAMAGE, read_torch

MAX_HEADER_BYTES: Final = 8 << 20
"""The safetensors header of a ResNet18 has 15 kB."""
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
    require_size(path.stat().st_size)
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
    stored = {name: _tensor(body, name, entry) for name, entry in entries.items()}
    halves = {name for name, entry in entries.items() if entry["dtype"] == "BF16"}
    require_size(sum(values.nbytes * (2 if name in halves else 1) for name, values in stored.items()))
    return Checkpoint(stored | {name: widened(stored[name]) for name in halves}, "safetensors")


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
    return np.frombuffer(body[begin:end], known).reshape(shape)


def _read_npz(path: Path) -> Checkpoint:
    try:
        with zipfile.ZipFile(path) as packed:
            require_size(sum(entry.file_size for entry in packed.infolist()))
        with path.open("rb") as stream, NpzFile(stream, allow_pickle=False) as archive:
            return Checkpoint({name: archive[name] for name in archive.files}, "numpy archive")
    except (*DAMAGE, zlib.error, AttributeError, MemoryError) as error:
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
"""The usual suffixes. They choose the reader only for a file that is too damaged to recognise."""
_OTHER_FILES: Final = {
    b"version https://git-lfs": "a Git LFS pointer: fetch the weights with git lfs pull, or download them",
    b"<!doctype html": "a web page: download the weights themselves, and not the page about them",
    b"<html": "a web page: download the weights themselves, and not the page about them",
    b"\x89hdf": "a Keras model: expected weights from PyTorch",
    b"\x1f\x8b\x08": "compressed: unpack it first",
}
"""Files that are mistaken for checkpoints, by their first bytes in lower case."""
_HEAD_BYTES: Final = 32


def read_checkpoint(path: Path) -> Checkpoint:
    """Read a foreign file. Nothing in it is ever run.

    Raises:
        ExportError: it is damaged, too large, of an unknown kind, or holds more than arrays.
        OSError: it cannot be read.
    """
    reader = reader_by_content(path)
    if reader is None:
        head = _head(path).lstrip().lower()
        if kind := next((kind for start, kind in _OTHER_FILES.items() if head.startswith(start)), None):
            raise ExportError(f"{path} is {kind}")
        reader = READERS.get(path.suffix.lower())
    if reader is None:
        raise ExportError(f"{path} is not a checkpoint: expected a file of PyTorch, safetensors, NumPy or ONNX")
    try:
        return reader(path)
    except ExportError as error:
        raise ExportError(f"{path}: {error}") from error


def reader_by_content(path: Path) -> Callable[[Path], Checkpoint] | None:
    """Raises OSError. Safetensors come first, since they begin with a length, which can look like anything."""
    head = _head(path)
    if head[8:9] == b"{" and int.from_bytes(head[:8], "little") <= MAX_HEADER_BYTES:
        return read_safetensors
    if head.startswith(b"PK\x03\x04"):
        return _read_npz if _holds_only_arrays(path) else read_torch
    if head.startswith(b"\x80\x02"):  # a bare pickle, as before PyTorch 1.6
        return read_torch
    return read_onnx if head.startswith(b"\x08") else None  # the tag of its first field


def _head(path: Path) -> bytes:
    if path.exists() and not path.is_file():
        raise ExportError(f"{path} is not a file: expected a checkpoint")  # opening a pipe would block
    with path.open("rb") as file:
        return file.read(_HEAD_BYTES)


def _holds_only_arrays(path: Path) -> bool:
    try:
        with zipfile.ZipFile(path) as archive:
            return all(name.endswith(".npy") for name in archive.namelist())
    except DAMAGE:
        return path.suffix.lower() == ".npz"
