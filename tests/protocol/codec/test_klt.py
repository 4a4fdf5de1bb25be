import struct

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from support.contracts.codec_contract import SEED, CodecContract

from bitfleet.protocol.codec.klt import Klt
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.wire.reader import Reader

RNG = np.random.default_rng(0)
ROWS, COLUMNS = 40, 300
LAYERED = RNG.normal(size=(ROWS, 2)) @ RNG.normal(size=(2, COLUMNS))
"""Two directions of forty."""
matrices = st.tuples(st.integers(1, 12), st.integers(1, 12)).flatmap(
    lambda shape: arrays(np.float32, shape, elements=st.floats(-8, 8, width=32))
)


class TestKlt(CodecContract):
    codec = Klt(0.01)


def through(step: float, values: np.ndarray) -> tuple[bytes, Float32]:
    """The bytes of a matrix, and what they decode to."""
    codec = Klt(step).with_columns(values.shape[1])
    data = codec.encode(values.astype(np.float32).reshape(-1), RNG, SEED)
    reader = Reader(data)
    decoded_N = codec.read(reader, values.size, SEED).values()
    reader.finish()
    return data, decoded_N.reshape(values.shape)


@pytest.mark.parametrize("values", [LAYERED, LAYERED.T], ids=["wide", "high"])
def test_only_directions_that_are_present_are_sent(values: np.ndarray) -> None:
    """BF-102: each number's squared error is little more than a twelfth of the squared step."""
    step, numbers = 1.0, 2 * (ROWS + COLUMNS)
    data, decoded = through(step, values)
    assert data[0] == 2
    assert np.square(decoded - values).sum() < numbers * step**2 / 8
    assert len(data) < numbers


def test_at_equal_bytes_it_has_less_error_than_the_largest_values_alone() -> None:
    """On a noisy layer, compared with `sparse` at the same size."""
    values = LAYERED + 0.3 * RNG.normal(size=LAYERED.shape)
    data, decoded = through(1.0, values)
    kept = 8 * len(data) // 9  # a sign, and eight bits for the place of one in forty
    largest = np.sort(np.abs(values).reshape(-1))[-kept:]
    assert np.square(decoded - values).sum() < np.square(values).sum() - np.square(largest).sum()


@given(matrices, st.sampled_from([0.01, 0.3, 5.0]))
def test_sending_reduces_the_error(values: Float32, step: float) -> None:
    """This is all that error feedback needs (Karimireddy et al., 2019): sending never increases the residual."""
    _, decoded = through(step, values)
    assert np.square(decoded - values, dtype=np.float64).sum() <= np.square(values, dtype=np.float64).sum()


def test_values_are_whole_multiples_of_the_step_in_any_order_of_sums() -> None:
    """BF-102: with the maximum number of directions, and the largest levels."""
    values = 1000 * RNG.normal(size=(260, 260))
    data, decoded = through(0.001, values)
    number, unit = struct.unpack("<Bf", data[:5])
    levels = np.rint(decoded.astype(np.float64) / unit)
    assert 200 < number <= 255
    assert max(data[5 : 6 + number]) > 63
    np.testing.assert_array_equal(levels.astype(np.float32) * np.float32(unit), decoded)


def test_a_tensor_below_the_step_costs_one_byte() -> None:
    """BF-102."""
    data, decoded = through(5.0, 0.01 * LAYERED)
    assert data == b"\0"
    assert not decoded.any()


@pytest.mark.parametrize(
    ("number", "step", "tops", "refusal"),
    [
        (3, 1.0, [1, 1, 1, 1], "malformed"),
        (1, 0.0, [1, 1], "malformed"),
        (1, -1.0, [1, 1], "malformed"),
        (1, np.nan, [1, 1], "not-finite"),
        (1, 1.0, [0, 1], "malformed"),
        (1, 1.0, [1, 128], "malformed"),
        (1, 3e38, [1, 127], "not-finite"),
    ],
)
def test_an_invalid_header_is_rejected(number: int, step: float, tops: list[int], refusal: str) -> None:
    """BF-102, BF-043: of a tensor with two rows of three values."""
    with pytest.raises(Malformed) as caught:
        Klt(1.0, columns=3).read(Reader(struct.pack("<Bf", number, step) + bytes(tops) + b"\0"), 6, SEED)
    assert caught.value.refusal == refusal
