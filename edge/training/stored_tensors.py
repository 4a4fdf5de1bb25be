"""A file of `common.files.arrays`, read one tensor at a time, so that a trainer needs no memory for its base model."""

from collections.abc import Iterator, Mapping
from typing import BinaryIO

import msgpack
import numpy as np

from bitfleet.common.files.arrays import DamagedArrays
from bitfleet.protocol.model.precision import Float32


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
