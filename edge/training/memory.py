"""How a trainer saves memory: it keeps its base model on the disk, and its other arrays too while it is paused."""

import ctypes
import mmap
import os
from collections.abc import Iterator, Mapping
from io import BufferedRandom
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, BinaryIO, Final, TypeVar
from weakref import WeakValueDictionary

import msgpack
import numpy as np
import numpy.typing as npt

from bitfleet.common.files.arrays import DamagedArrays
from bitfleet.common.memory import release_memory
from bitfleet.edge.system.memory import memory
from bitfleet.protocol.model.precision import Float32, UInt8

# --- The base model ---
# It is a file of `common.files.arrays`, which is read one tensor at a time.


class StoredTensors(Mapping[str, Float32]):
    """The arrays of an open file as float32. Every look-up reads the file. Raises DamagedArrays."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        try:
            self._places = dict(_places(msgpack.Unpacker(file, max_buffer_size=0)))
        except (ValueError, TypeError, msgpack.OutOfData) as error:
            raise DamagedArrays(f"{file.name}: cannot be read as arrays: {error!r}") from error

    def __getitem__(self, name: str) -> Float32:
        start, end, dtype, shape = self._places[name]
        self._file.seek(start)
        return np.frombuffer(self._file.read(end - start), dtype).reshape(shape).astype(np.float32, copy=False)

    def __iter__(self) -> Iterator[str]:
        return iter(self._places)

    def __len__(self) -> int:
        return len(self._places)


def _places(unpacker: msgpack.Unpacker) -> Iterator[tuple[str, tuple[int, int, np.dtype[np.generic], tuple[int, ...]]]]:
    """Yield each array's name, with the start and end of its bytes, its type and its shape."""
    for _ in range(unpacker.read_map_header()):
        if unpacker.unpack() != "arrays":
            unpacker.skip()
            continue
        for _ in range(unpacker.read_map_header()):
            name, (dtype, shape, data) = unpacker.unpack(), unpacker.unpack()
            array = np.frombuffer(data, np.dtype(dtype)).reshape(shape)
            yield name, (unpacker.tell() - len(data), unpacker.tell(), array.dtype, array.shape)


# --- Swapping ---
# A paused trainer moves its large arrays to a file and back, so that other work can use their memory. The arrays keep
# their addresses, so the training can be paused anywhere, and its result does not change. The kernel's swap is no
# alternative: many boards and containers have none, and a Raspberry Pi's is in memory.

BLOCK_BYTES: Final = 4 << 20
"""This much is written at a time. Data that waits for the disk counts towards a memory limit too."""

Array = TypeVar("Array", bound=npt.NDArray[Any])

_swappable: Final = WeakValueDictionary[int, npt.NDArray[Any]]()


def allow_swapping(array: Array) -> Array:
    """Register an array that no other thread uses while the main thread is paused, and return it."""
    if array.flags.c_contiguous and array.flags.writeable:
        _swappable[id(array)] = array
    return array


class SwapFile:
    """Holds the content of arrays between `swap_out` and `swap_in`. It has no name, and disappears with the process."""

    def __init__(self) -> None:
        self._file: BufferedRandom | None = None
        self._blocks = list[UInt8]()

    def swap_out(self, folder: Path, keep_bytes: int) -> None:
        """Free memory until the process has at most `keep_bytes`, or no array is left. Raises OSError."""
        release_memory()
        excess_bytes = memory().now_bytes - keep_bytes
        for block in _blocks_in_use():
            if excess_bytes <= 0:
                return
            self._file = self._file or TemporaryFile(dir=folder)  # noqa: SIM115 (`swap_in` closes it)
            self._file.write(block.data)
            self._file.flush()
            os.fsync(self._file.fileno())
            self._blocks.append(block)
            _discard(block)
            excess_bytes -= block.nbytes

    def swap_in(self) -> None:
        """Restore the arrays. Raises OSError, after which they are unusable."""
        if self._file is None:
            return
        with self._file as file:
            file.seek(0)
            for block in self._blocks:
                if file.readinto(block.data) != block.nbytes:
                    raise OSError("the swap file is incomplete")
        self._file = None
        self._blocks.clear()


def _blocks_in_use() -> Iterator[UInt8]:
    """Yield the whole pages of all arrays. Zeros are left out, since most of them have never taken memory."""
    for array in list(_swappable.values()):
        bytes_N = array.reshape(-1).view(np.uint8)
        first = -bytes_N.ctypes.data % mmap.PAGESIZE
        end = len(bytes_N) - (len(bytes_N) - first) % mmap.PAGESIZE
        for start in range(first, end, BLOCK_BYTES):
            block = bytes_N[start : min(start + BLOCK_BYTES, end)]
            if block.any():
                yield block


def _discard(block: UInt8) -> None:
    """Give the pages back to the system (madvise(2)). Python offers this only for its own mappings."""
    address = ctypes.c_void_p(block.ctypes.data)
    ctypes.CDLL(None).madvise(address, ctypes.c_size_t(block.nbytes), mmap.MADV_DONTNEED)
