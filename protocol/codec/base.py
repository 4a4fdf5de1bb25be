"""The codec and coder interfaces, tested by the contracts in `tests/support/contracts`.

    values float32[N] ── TensorCodec.encode ──▶ bytes ── TensorCodec.read ──▶ Coded ── values ──▶ float32[N]
                                                  head (scales, ranges, centroids), then codes
                                codes uint8[M] ── Coder ──▶ bytes

A codec quantizes values to codes. A coder stores the codes losslessly, and knows only their number and the size of the
alphabet.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol, runtime_checkable

import numpy as np

from bitfleet.protocol import plugins
from bitfleet.protocol.codec.coded import Coded, Dense, RunLayout
from bitfleet.protocol.errors import Malformed, Unsupported
from bitfleet.protocol.model.precision import Float32, UInt8
from bitfleet.protocol.plugins import Kind, Plugin, PluginError
from bitfleet.protocol.wire.reader import Reader, read_varint, varint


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


# --- A user's codec as a `TensorCodec` ---
# Layout: the length as a varint, then that many bytes, which only the plug-in understands.

MAX_PLUGIN_BYTES: Final = (1 << 32) - 1
FALLBACK_RECIPE: Final = "eden:1"
"""The default of new fleets, which replaces a plug-in where it is missing."""


@dataclass(frozen=True, slots=True)
class PluginCodec:
    """Looks up the plug-in on each call, because codecs are cached and a simulation may reuse a name."""

    name: str
    shape: tuple[int, ...] = ()

    @property
    def wants_feedback(self) -> bool:
        return bool(getattr(plugins.find(Kind.CODEC, self.name).instance, "error_feedback", False))

    def encode(self, values_N: Float32, rng: np.random.Generator, seed: int) -> bytes:
        values = values_N.reshape(self.shape or (values_N.size, 1))
        data = encode_tensor(plugins.find(Kind.CODEC, self.name), values, rng, seed)
        return varint(len(data)) + data

    def read(self, reader: Reader, count: int, seed: int) -> Dense:
        data = bytes(reader.take(read_varint(reader, MAX_PLUGIN_BYTES, "length"), f"data of {self.name}"))
        try:
            plugin = plugins.find(Kind.CODEC, self.name)
        except PluginError as error:
            raise Unsupported(str(error)) from error
        try:
            return Dense(decode_tensor(plugin, data, self.shape or (count, 1), seed).reshape(-1))
        except PluginError as error:
            raise Malformed(str(error)) from error


def encode_tensor(plugin: Plugin, values: Float32, rng: np.random.Generator, seed: int) -> bytes:
    """Raises PluginError. The plug-in cannot change the values, which error feedback still needs."""
    read_only = values.view()
    read_only.flags.writeable = False
    data = plugin.call("encode", read_only, rng, seed)
    if not isinstance(data, bytes | bytearray | memoryview):
        raise plugin.error(f"encode returned {type(data).__name__}: expected bytes")
    return bytes(data)


def decode_tensor(plugin: Plugin, data: bytes, shape: tuple[int, ...], seed: int) -> Float32:
    """Raises PluginError."""
    return plugin.array("decode", shape, data, shape, seed).astype(np.float32, order="C")
