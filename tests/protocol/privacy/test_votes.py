"""BF-114, BF-115: how votes are drawn, their probabilities, and what a payload of votes may contain."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from support.inputs.strategies import SMALL

from bitfleet.protocol.codec.payload import Content, Header, encode, read
from bitfleet.protocol.errors import LocalProtocolError, Malformed, RemoteProtocolError
from bitfleet.protocol.privacy import votes
from bitfleet.protocol.privacy.votes import LARGEST, UNIT, draw, leanings, squared_limit

HEADER = Header(SMALL.spec, "stosign", "W4A8", Content.VOTES, pictures=0)


def randomness(count, seed=0):
    return np.random.default_rng(seed).bytes(2 * count)


def test_leanings_by_hand():
    """Norm 5 clipped to 2.5: (1.5, −2) of a step of 16 is (3072, −4096) of 2¹⁵."""
    tensors = [np.array([[3.0]], dtype=np.float32), np.array([-4.0], dtype=np.float32)]
    assert leanings(tensors, clip=2.5, step=16).tolist() == [3072, -4096]
    assert leanings(tensors, clip=100, step=64).tolist() == [1536, -2048]  # below the clip it stays as it is


@pytest.mark.scenario
@settings(max_examples=200)
@given(
    arrays(np.float32, st.integers(1, 40), elements=st.floats(-1e6, 1e6, width=32)),
    st.floats(1e-3, 1e3),
    st.floats(0.05, 100),
)
def test_leanings_keep_their_limits(values_N, clip, steps_a_clip):
    step = clip * steps_a_clip
    found_N = leanings([values_N], clip, step).astype(np.int64)
    assert (found_N**2).sum() <= squared_limit(clip, step)
    assert squared_limit(clip, step) <= (UNIT / steps_a_clip) ** 2 * (1 + 1e-12)  # what rounding may do
    assert np.abs(found_N).max() <= LARGEST
    assert (found_N * values_N >= 0).all()


def test_votes_follow_their_probabilities():
    """Every threshold is exact: of all 65,536 16-bit numbers, a fraction of ½ + k·2⁻¹⁶ vote 1."""
    every = np.arange(1 << 16, dtype="<u2").tobytes()
    for k in (-LARGEST, -1, 0, 1, 777, LARGEST):
        drawn = draw(np.full(1 << 16, k, dtype=np.int16), every)
        assert np.unpackbits(drawn).sum() == UNIT + k


def test_non_finite_values_and_other_randomness_are_rejected():
    with pytest.raises(LocalProtocolError, match="not finite"):
        leanings([np.array([1, np.nan], dtype=np.float32)], 1, 10)
    with pytest.raises(LocalProtocolError, match="above 0"):
        leanings([np.ones(2, dtype=np.float32)], 0, 10)
    with pytest.raises(LocalProtocolError, match="3 random bytes for 2 votes: expected 4"):
        draw(np.zeros(2, dtype=np.int16), b"abc")


@pytest.mark.parametrize("content", [Content.VOTES, Content.HEAD_VOTES])
def test_payload_has_the_bits_and_nothing_else(content):
    header = replace(HEADER, content=content)
    count = votes.count(header)
    drawn = draw(np.zeros(count, dtype=np.int16), randomness(count))
    payload = votes.encode(header, drawn)
    assert payload.endswith(drawn.tobytes())
    assert len(payload) < 100 + count / 8
    found, bits = votes.read(payload)
    assert found == header
    assert (bits == drawn).all()
    for end in range(len(payload)):
        with pytest.raises(RemoteProtocolError):
            votes.read(payload[:end])
    with pytest.raises(RemoteProtocolError):
        votes.read(payload + b"\0")
    with pytest.raises(Malformed, match="not votes"):
        read(payload)


@pytest.mark.parametrize("change", [{"pictures": 40}, {"seed": 7}, {"recipe": "sign"}, {"content": Content.DELTA}])
def test_a_header_reveals_nothing_about_the_device(change):
    header = replace(HEADER, **change)
    count = votes.count(HEADER)
    drawn = draw(np.zeros(count, dtype=np.int16), randomness(count))
    with pytest.raises(LocalProtocolError):
        votes.encode(header, drawn)
    payload = votes.encode(HEADER, drawn)
    with pytest.raises(Malformed):
        votes.read(votes.header_bytes(header) + payload[-drawn.size :])


def test_votes_are_not_encoded_as_values():
    with pytest.raises(LocalProtocolError, match="drawn"):
        encode(HEADER, {}, np.random.default_rng(0))
