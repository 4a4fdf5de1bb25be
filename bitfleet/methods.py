"""The interfaces for your own codec, merge rule and bit policy. See docs/reference/methods.md.

They are those of the built-in methods, on plain arrays. A device's plug-in imports this module and has no aggregator,
so the built-in methods are imported only on request.
"""

import tracemalloc
import warnings
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, replace
from math import prod
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.errors import Error, as_error
from bitfleet.protocol.codec.base import RowCodec, TensorCodec, decode_tensor, encode_tensor
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.plugins import Kind, Plugin, PluginError, RoundInfo, describe
from bitfleet.protocol.wire.reader import Reader

__all__ = ["BitPolicy", "Codec", "MergeRule", "RoundInfo", "check_codec"]


class Codec(ABC):
    """Compresses the change of one weight tensor. A device encodes, and the aggregator decodes.

    Attributes:
        error_feedback: whether a device adds what the codec has lost to its next update.
    """

    error_feedback: bool = False

    @abstractmethod
    def encode(self, values: npt.NDArray[np.float32], rng: np.random.Generator, seed: int) -> bytes:
        """Encode a read-only tensor. `rng` is the device's own, and `seed` is shared with `decode`."""

    @abstractmethod
    def decode(self, data: bytes, shape: tuple[int, ...], seed: int) -> npt.NDArray[Any]:
        """Return an array of this shape. Raising any error rejects the update."""

    @staticmethod
    def builtin(name: str) -> "Codec":
        """Return the codec of a recipe, such as `ef+sign`."""
        with as_error():
            recipe = Recipe.parse(name)
        if recipe.together or recipe.feedback == "dgc" or recipe.is_plugin:
            raise Error(f"recipe {name}: expected a built-in one without global or dgc, which need more than a tensor")
        return _BuiltinCodec(str(recipe), recipe.weights, bool(recipe.feedback))


class MergeRule(ABC):
    """Combines the updates of a round."""

    @abstractmethod
    def merge(self, updates: npt.NDArray[np.float32], pictures: npt.NDArray[np.int64]) -> npt.NDArray[Any]:
        """Return the model's change, from a read-only row for each device and the pictures that each reports."""

    @staticmethod
    def builtin(name: str) -> "MergeRule":
        """Return the rule of a `merge` setting, such as `median`."""
        from bitfleet.builtin_methods import BuiltinRule  # noqa: PLC0415

        return BuiltinRule(name)


class BitPolicy(ABC):
    """Chooses the bits of each round and device."""

    @abstractmethod
    def bits(self, info: RoundInfo) -> int | str | Sequence[int | str] | npt.NDArray[Any]:
        """Return 1 to 8 bits per weight or a recipe, either for all devices or for each of `info.shares`."""

    @staticmethod
    def builtin(name: str) -> "BitPolicy":
        """Return the policy of a `rates` setting: `feddq`, `adaquantfl` or `dadaquant`."""
        from bitfleet.builtin_methods import BuiltinPolicy  # noqa: PLC0415

        return BuiltinPolicy(name)


def check_codec(codec: Codec) -> None:
    """Test a codec against the contract of the built-in ones, and raise `Error` at the first rule that it breaks."""
    name = codec.__name__ if isinstance(codec, type) else type(codec).__name__
    with as_error():
        _check_contract(Plugin.create(Kind.CODEC, name, codec))


@dataclass
class _BuiltinCodec(Codec):
    setting: str
    codec: TensorCodec
    error_feedback: bool = False

    def encode(self, values: npt.NDArray[np.float32], rng: np.random.Generator, seed: int) -> bytes:
        values_N = np.asarray(values, dtype=np.float32).reshape(-1)
        return bytes(self._for_shape(values.shape).encode(values_N, rng, seed))

    def decode(self, data: bytes, shape: tuple[int, ...], seed: int) -> npt.NDArray[np.float32]:
        reader = Reader(data)
        values_N = self._for_shape(shape).read(reader, prod(shape), seed).values()
        reader.finish()
        return values_N.reshape(shape)

    def _for_shape(self, shape: tuple[int, ...]) -> TensorCodec:
        return self.codec.with_columns(prod(shape[1:])) if isinstance(self.codec, RowCodec) else self.codec


# --- The contract of a codec ---
# It holds for our own codecs too. Each check raises PluginError.

SEED: Final = 0x123456789ABCDEF0
"""Seeds have 64 bits, which is more than some generators accept."""
MEMORY_FACTOR: Final = 8
"""A device encodes beside its trainer, and the aggregator decodes whatever a device sends."""
LARGE: Final = (512, 512)
"""Large enough that a codec's tables do not count."""
LARGEST: Final = 1e4
"""An aggregator rejects updates with a larger norm."""
DAMAGED_BYTES: Final = 16
"""Lengths and counts come first."""
_STATELESS: Final = "expected decode to depend only on its arguments"


def _check_contract(codec: Plugin) -> None:
    for name, values in _tensors().items():
        try:
            check_round_trip(codec, values)
        except PluginError as error:
            raise PluginError(f"{error} (test tensor: {name})") from error
    _check_memory(codec)


def _tensors() -> dict[str, Float32]:
    columns = {
        "a single value": [3.5],
        "only zeros": np.zeros(17),
        "equal values": np.full(9, -2.25),
        "values of 1e-40": np.full(5, 1e-40),
        "values from 1e-30 to 1e4": [1e-30, -LARGEST, 0.0, -0.0, 7.0],
        "one value among zeros": np.eye(1, 5000, 4999)[0],
        "8193 values": np.sin(np.arange(8193)),
    }
    layers = {"a convolution": _noise((6, 5, 3, 3)), "a linear layer": _noise((3, 67))}
    return layers | {name: np.array(values, dtype=np.float32)[:, None] for name, values in columns.items()}


def check_round_trip(codec: Plugin, values: Float32) -> None:
    """Check that encoding is repeatable, and that the bytes are all that a decoder needs."""
    try:
        sender, twin, receiver = (replace(codec, instance=deepcopy(codec.instance)) for _ in range(3))
    except Exception as error:
        raise codec.error(f"it cannot be copied or pickled: {describe(error)}") from error
    data = _encode(sender, values)
    if _encode(twin, values) != data:
        raise codec.error("encode returned other bytes the second time: expected randomness only from rng and seed")
    at_sender = decode_tensor(sender, data, values.shape, SEED)
    try:
        at_receiver = decode_tensor(receiver, data, values.shape, SEED)
    except PluginError as error:
        raise codec.error(f"only the object that has encoded can decode: {_STATELESS}") from error
    if not np.array_equal(at_sender, at_receiver):
        raise codec.error(f"a copy of it decodes other values: {_STATELESS}")


def _check_memory(codec: Plugin) -> None:
    """Damaged data may raise any error. It catches a decoder that trusts a length."""
    values = _noise(LARGE)
    limit_bytes = MEMORY_FACTOR * values.nbytes
    with _memory_limit(codec, limit_bytes, f"a tensor of {values.nbytes:,} bytes"):
        decode_tensor(codec, _encode(codec, values), values.shape, SEED)
    small = _noise((20, 20))
    data = _encode(codec, small)
    with _memory_limit(codec, limit_bytes, "decoding damaged data"), warnings.catch_warnings(action="ignore"):
        for at in range(min(len(data), DAMAGED_BYTES)):
            try:
                decode_tensor(codec, data[:at] + bytes([data[at] ^ 0x7F]) + data[at + 1 :], small.shape, SEED)
            except PluginError as error:
                if isinstance(error.__cause__, MemoryError):
                    raise


@contextmanager
def _memory_limit(codec: Plugin, limit_bytes: int, task: str) -> Iterator[None]:
    was_tracing = tracemalloc.is_tracing()
    tracemalloc.start()
    tracemalloc.reset_peak()
    before_bytes, _ = tracemalloc.get_traced_memory()
    try:
        yield
        peak_bytes = tracemalloc.get_traced_memory()[1] - before_bytes
    finally:
        if not was_tracing:
            tracemalloc.stop()
    if peak_bytes >= limit_bytes:
        raise codec.error(f"it needs {peak_bytes:,} bytes of memory for {task}: expected below {limit_bytes:,}")


def _encode(codec: Plugin, values: Float32) -> bytes:
    return encode_tensor(codec, values, np.random.default_rng(0), SEED)


def _noise(shape: tuple[int, ...]) -> Float32:
    return np.random.default_rng(5).normal(size=shape).astype(np.float32)
