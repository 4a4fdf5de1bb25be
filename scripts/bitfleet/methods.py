"""The interfaces for your own codec, merge rule and bit policy. See docs/reference/methods.md.

They are those of the built-in methods, on plain arrays. A device's plug-in imports this module and has no aggregator,
so the built-in methods are imported only on request.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt

from bitfleet import codec_checks
from bitfleet.errors import Error, as_error
from bitfleet.protocol.codec.base import RowCodec, TensorCodec
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.plugins import Kind, Plugin, RoundInfo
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
        codec_checks.check(Plugin.create(Kind.CODEC, name, codec))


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
