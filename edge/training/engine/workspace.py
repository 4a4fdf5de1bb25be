"""The engine's memory, which is allocated once before the first step."""

import mmap
from math import prod
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from bitfleet.edge.training.engine import _kernels
from bitfleet.edge.training.memory import allow_swapping
from bitfleet.protocol.costs.training_memory import Buffer, Layout
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Float32, UInt8

Float64 = npt.NDArray[np.float64]
Window = tuple[int, int, int, int, int, int, int, int, int, bool]
"""The geometry of a convolution or a pooling, as `_kernels.pyi` describes it."""
Buffers = dict[tuple[str, Buffer], Any]
"""Float or byte arrays, by layer name and kind."""


class Values(NamedTuple):
    """Activations [pictures, pixels, channels]: floats, or codes that stand for (code − zero)·step.

    A convolution pads codes with the code `border`, and floats with 0.
    """

    array: npt.NDArray[Any]
    step: float = 1.0
    zero: int = 0
    border: int = 0

    def real(self) -> Float32:
        """Return the real numbers as a new array."""
        real = np.subtract(self.array, self.zero, dtype=np.float32)
        real *= np.float32(self.step)
        return real


class Epilogue(NamedTuple):
    """How a layer's sums become its output. `limits` are the quantizer's step, lowest code and highest code."""

    gain: Float32 | None
    offset: Float32 | None
    limits: tuple[float, float, float]
    out: npt.NDArray[Any]
    trace: UInt8 | None
    has_nan_N: UInt8


Outputs = dict[str, Values]
"""The outputs of layers, by name."""


def pages(count: int) -> Float32:
    """Return zeros that begin on a cache line, and that go back to the system when they are freed."""
    try:
        return allow_swapping(np.frombuffer(mmap.mmap(-1, 4 * count, flags=mmap.MAP_PRIVATE), np.float32))
    except OSError as error:
        raise MemoryError(f"no room for {4 * count >> 20} MB more") from error


def room_for(threads: int) -> Float32:
    """Return the kernels' scratch memory, whose size tells them how many threads to use."""
    return pages(_kernels.SHARED_SCRATCH + max(threads, 1) * _kernels.SCRATCH)


class Workspace:
    """Scratch memory for the kernels, the buffers of a pass, and room for one weight in two forms."""

    def __init__(self, threads: int, buffer_bytes: int, largest_weight: int) -> None:
        self.room = room_for(threads)
        self._buffers = pages(buffer_bytes // 4).view(np.uint8)
        self._views: dict[tuple[Layout, int], Buffers] = {}
        self._largest_weight = largest_weight
        self._weights: dict[str, Float32] = {}

    def buffers(self, layout: Layout, rows: Architecture, pictures: int) -> Buffers:
        """Return the buffers of a pass with this many pictures, as arrays [pictures, pixels, channels]."""
        if (layout, pictures) not in self._views:
            self._views[layout, pictures] = views = {}
            for (name, kind), (start, size) in layout.places.items():
                layer = rows.by_name.get(name)
                shape = (
                    rows.input_shape if layer is None else layer.in_shape if kind is Buffer.BACK else layer.out_shape
                )
                memory = self._buffers[start * pictures : (start + size) * pictures]
                typed = memory if size == prod(shape) else memory.view(np.float32)
                views[name, kind] = typed.reshape(pictures, -1, shape[0])
        return self._views[layout, pictures]

    def like(self, weight: Float32, purpose: str) -> Float32:
        """Return scratch memory in the shape of a weight. All layers share it."""
        if purpose not in self._weights:
            self._weights[purpose] = pages(self._largest_weight)
        return self._weights[purpose][: weight.size].reshape(weight.shape)

    def scale(self, x: Float32, gain: Float32, offset: Float32, out: Float32) -> None:
        """Set out = x·gain + offset, with numbers per channel."""
        unused = np.empty(len(x), np.uint8)
        _kernels.activate(self.room, x.shape, Values(x), None, gain, offset, (1, -np.inf, np.inf), out, None, unused)
