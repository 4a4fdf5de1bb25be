"""The codec and coder interfaces, tested by the contracts in `tests/support/contracts`.

    values float32[N] ── TensorCodec.encode ──▶ bytes ── TensorCodec.read ──▶ Coded ── values ──▶ float32[N]
                                                  head (scales, ranges, centroids), then codes
                                codes uint8[M] ── Coder ──▶ bytes

A codec quantizes values to codes. A coder stores the codes losslessly, and knows only their number and the size of the
alphabet.
"""

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

import numpy as np

from bitfleet.protocol.codec.coded import Coded
from bitfleet.protocol.codec.run import RunLayout
from bitfleet.protocol.model.precision import Float32, UInt8
from bitfleet.protocol.wire.reader import Reader


class TensorCodec(Protocol):
    """Encodes and decodes the values of one tensor. Each codec documents its byte layout."""

    def encode(self, values_N: Float32, rng: np.random.Generator, seed: int) -> bytes | memoryview:
        """Encode finite float32[N], N ≥ 1.

        Args:
            values_N: the values.
            rng: used for stochastic rounding; deterministic codecs ignore it.
            seed: seeds randomness that both sides share, such as a rotation; below 2⁶⁴.
        """
        ...

    def read(self, reader: Reader, count: int, seed: int) -> Coded:
        """Read float32[count], using at most a small multiple of the tensor's size in memory.

        Raises:
            Incomplete: the data is truncated.
            Malformed: the layout is invalid, or a value is not finite.
        """
        ...


@runtime_checkable
class RunCodec(TensorCodec, Protocol):
    """A codec that can read all tensors of a payload in one pass."""

    def run(self, counts: Sequence[int], seeds: Sequence[int]) -> RunLayout | None:
        """Return the layout of consecutive tensors with these sizes and seeds, or None to read them one by one."""
        ...


@runtime_checkable
class StepCodec(TensorCodec, Protocol):
    """A codec for which the aggregator can announce a step per tensor."""

    def with_step(self, step: float) -> TensorCodec:
        """Return a codec that uses this non-negative step."""
        ...


@runtime_checkable
class RowCodec(TensorCodec, Protocol):
    """A codec that benefits from knowing the row length of a tensor."""

    def with_columns(self, columns: int) -> TensorCodec:
        """Return a codec for a tensor with this many values per output channel."""
        ...


class Coder(Protocol):
    """Converts codes to bytes and back, losslessly."""

    def encode(self, codes_N: UInt8, symbols: int) -> bytes:
        """Encode uint8[N], N ≥ 0, each below `symbols`, which is 2 to 256."""
        ...

    def decode(self, reader: Reader, count: int, symbols: int) -> UInt8:
        """Decode uint8[count], each below `symbols`.

        Raises:
            Incomplete: the data is truncated.
            Malformed: the layout is invalid, or a code is too large.
        """
        ...
