"""The tests that every built-in codec must pass: `bitfleet.check_codec`, and the errors that the protocol requires."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from bitfleet import check_codec
from bitfleet.methods import SEED, _BuiltinCodec, check_round_trip
from bitfleet.protocol.codec.base import TensorCodec
from bitfleet.protocol.errors import Incomplete, RemoteProtocolError
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.plugins import Kind, Plugin
from bitfleet.protocol.wire.reader import Reader

finite = st.floats(-(2.0**99), 2.0**99, width=32)
tensors = st.integers(1, 70).flatmap(lambda n: arrays(np.float32, n, elements=finite))


class CodecContract:
    """Inherit, and set `codec`."""

    codec: TensorCodec

    def encode(self, values_N: Float32, seed: int = 0) -> bytes:
        return self.codec.encode(values_N, np.random.default_rng(seed), SEED)

    def round_trip(self, values_N: Float32, seed: int = 0) -> Float32:
        reader = Reader(self.encode(values_N, seed))
        decoded_N = self.codec.read(reader, values_N.size, SEED).values()
        reader.finish()
        return decoded_N

    def test_it_passes_the_public_check(self) -> None:
        """BF-042: this also catches a decoder that trusts a length field."""
        check_codec(_BuiltinCodec("", self.codec))

    @given(tensors)
    def test_any_tensor_makes_the_round_trip(self, values_N: Float32) -> None:
        check_round_trip(Plugin(Kind.CODEC, "under test", _BuiltinCodec("", self.codec)), values_N[:, None])
        decoded_N = self.round_trip(values_N)
        assert decoded_N.shape == values_N.shape
        assert decoded_N.dtype == np.float32

    @pytest.mark.parametrize("count", [1, 8, 9, 70])
    def test_every_strict_prefix_is_incomplete(self, count: int) -> None:
        """BF-042."""
        data = self.encode(np.random.default_rng(1).normal(size=count).astype(np.float32))
        for end in range(len(data)):
            with pytest.raises(Incomplete):
                self.codec.read(Reader(data[:end]), count, SEED).values()

    @given(st.binary(max_size=200), st.integers(1, 5000))
    def test_any_bytes_raise_only_the_protocols_own_errors(self, data: bytes, count: int) -> None:
        """BF-042."""
        try:
            decoded_N = self.codec.read(Reader(data), count, SEED).values()
        except RemoteProtocolError:
            return
        assert decoded_N.shape == (count,)
        assert np.isfinite(decoded_N).all()

    @given(st.integers(0, 1 << 30), st.integers(1, 255))
    def test_a_flipped_byte_decodes_to_finite_values_or_is_rejected(self, position: int, flip: int) -> None:
        """BF-042, BF-043."""
        data = bytearray(self.encode(np.random.default_rng(3).normal(size=400).astype(np.float32)))
        data[position % len(data)] ^= flip
        try:
            assert np.isfinite(self.codec.read(Reader(bytes(data)), 400, SEED).values()).all()
        except RemoteProtocolError:
            return
