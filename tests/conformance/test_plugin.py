"""The framing of a plug-in's bytes, in our decoder and in the independent one."""

from types import SimpleNamespace

import independent
import numpy as np
import pytest
from kit import Vector, floats_of, label, vectors
from support.inputs.plugins import registered

from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.plugins import Kind
from bitfleet.protocol.wire.reader import Reader

VECTORS = vectors("2-tensors/plugin.json")
INT8 = SimpleNamespace(
    encode=lambda values, *_: values.astype(np.int8).tobytes(),
    decode=lambda data, shape, _: np.frombuffer(data, np.int8).reshape(shape),
)


def ours(vector: Vector) -> np.ndarray:
    with registered(Kind.CODEC, "int8", INT8):
        codec = Recipe.parse(vector["recipe"]).weights
        values_N = codec.read(Reader(bytes.fromhex(vector["bytes"])), vector["count"], 0).values()
        assert codec.encode(values_N, np.random.default_rng(0), 0).hex() == vector["bytes"]
    return values_N


def theirs(vector: Vector) -> list[float]:
    source = independent.Bytes(bytes.fromhex(vector["bytes"]))
    return independent.codec_of(vector["recipe"])(source, vector["count"], 0)


@pytest.mark.parametrize("vector", [each for each in VECTORS if "values" in each], ids=label)
def test_valid_tensors(vector: Vector) -> None:
    """BF-270."""
    assert ours(vector).tolist() == theirs(vector) == floats_of(vector["values"]).tolist()


@pytest.mark.parametrize("vector", [each for each in VECTORS if "refusal" in each], ids=label)
def test_invalid_tensors(vector: Vector) -> None:
    """BF-270."""
    with pytest.raises(RemoteProtocolError) as our_error:
        ours(vector)
    with pytest.raises(independent.Refused) as their_error:
        theirs(vector)
    assert our_error.value.refusal == their_error.value.code == vector["refusal"]
