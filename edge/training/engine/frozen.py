"""The outputs of the leading layers that a task does not train, computed once per picture and kept in a file."""

import os
import shutil
import weakref
from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from tempfile import TemporaryFile

import numpy as np

from bitfleet.datasets import Pictures
from bitfleet.edge.training.engine.workspace import Outputs
from bitfleet.edge.training.remembered_pictures import FREE_FACTOR


class FrozenOutputs:
    """A cache that does not affect results: pictures that do not fit on the disk are computed again.

    Args:
        piece: the most pictures to compute at a time.
        folder: where to create the file, which has no name and disappears with the process. None turns the cache off.
    """

    def __init__(self, piece: int, folder: Path | None) -> None:
        self._piece = piece
        self._starts: dict[bytes, int] = {}
        self._sample: Outputs = {}
        self._end = 0
        self._limit = 0
        if folder is not None:
            with suppress(OSError):
                self._file = TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115 (closed with this object)
                weakref.finalize(self, self._file.close)
                self._limit = shutil.disk_usage(folder).free // FREE_FACTOR

    def of(self, pictures_NCHW: Pictures, compute: Callable[[Pictures], Outputs]) -> Outputs:
        keys = [
            blake2b(picture.tobytes(), digest_size=16).digest() if self._limit else b"" for picture in pictures_NCHW
        ]
        new = [number for number, key in enumerate(keys) if key not in self._starts]
        outputs = self._allocate(len(keys))
        for number in set(range(len(keys))).difference(new):
            os.preadv(self._file.fileno(), _rows(outputs, number), self._starts[keys[number]])
        for first in range(0, len(new), self._piece):
            numbers = new[first : first + self._piece]
            computed = compute(pictures_NCHW[numbers])
            self._sample = {name: values._replace(array=values.array[:0].copy()) for name, values in computed.items()}
            outputs = outputs or self._allocate(len(keys))
            for name, values in computed.items():
                outputs[name].array[numbers] = values.array
            for number in numbers:
                self._keep(keys[number], _rows(outputs, number))
        return outputs

    def _allocate(self, count: int) -> Outputs:
        """Return empty outputs for `count` pictures, or none before the first ones have shown their shapes."""
        return {
            name: values._replace(array=np.empty((count, *values.array.shape[1:]), values.array.dtype))
            for name, values in self._sample.items()
        }

    def _keep(self, key: bytes, rows: list[memoryview]) -> None:
        size = sum(row.nbytes for row in rows)
        with suppress(OSError):  # a full disk must not fail the task
            if self._end + size <= self._limit and os.pwritev(self._file.fileno(), rows, self._end) == size:
                self._starts[key] = self._end
                self._end += size


def _rows(outputs: Outputs, number: int) -> list[memoryview]:
    return [values.array[number].data for values in outputs.values()]
