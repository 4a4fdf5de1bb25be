"""A user's codec as a `TensorCodec`.

Layout: the length as a varint, then that many bytes, which only the plug-in understands.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np

from bitfleet.protocol import plugins
from bitfleet.protocol.codec.coded import Dense
from bitfleet.protocol.codec.varint import read_varint, varint
from bitfleet.protocol.errors import Malformed, Unsupported
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.plugins import Kind, Plugin, PluginError
from bitfleet.protocol.wire.reader import Reader

MAX_BYTES: Final = (1 << 32) - 1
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
        data = bytes(reader.take(read_varint(reader, MAX_BYTES, "length"), f"data of {self.name}"))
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
