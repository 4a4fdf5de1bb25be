"""Feature sums with turned copies, and probes."""

from dataclasses import replace
from itertools import product

import numpy as np
import pytest

from bitfleet.protocol.classifier import feature_sums, flips
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.flips import Turn
from bitfleet.protocol.errors import RemoteProtocolError

CODES_VNI = np.random.default_rng(0).integers(0, 256, (4, 60, 12), np.uint8)
LABELS_N = np.arange(60) % 3
FOLDS_N = np.arange(60) % 8
CELLS = flips.add_cells(map(flips.cell_of_picture, CODES_VNI.swapaxes(0, 1), LABELS_N.tolist(), FOLDS_N.tolist()))


def encoded(sums: FeatureSums, *more: bytes, **named) -> bytes:
    return feature_sums.encode(sums, bytes(32), bytes(32), *more, **named)


def with_probe(cells, *more: bytes) -> bytes:
    return encoded(FeatureSums.of(CODES_VNI[0], LABELS_N, FOLDS_N), *more, probe=flips.encode_probe(cells))


@pytest.mark.parametrize("count", [1, 2, 3, 4])
def test_copies_count_as_one_picture_however_the_pictures_are_divided(count) -> None:
    """BF-250."""
    whole = flips.sums_of(CODES_VNI[:count], LABELS_N, FOLDS_N)
    one, other = (flips.sums_of(CODES_VNI[:count, part], LABELS_N[part], FOLDS_N[part]) for part in np.s_[:7, 7:])
    assert encoded(one + other) == encoded(whole)
    plain = FeatureSums.of(CODES_VNI[0], LABELS_N, FOLDS_N)
    assert whole.pictures == plain.pictures
    assert (encoded(whole) == encoded(plain)) == (count == 1)
    x_MI = CODES_VNI[:count].reshape(-1, 12) / 8
    np.testing.assert_allclose(whole.products_II, x_MI.T @ x_MI / count, rtol=0.02)


@pytest.mark.parametrize("count", [2, 3, 4])
def test_rounding_never_makes_them_impossible(count) -> None:
    codes_VI = np.array(list(product([0, 11, 243, 255], repeat=count)), np.uint8).T
    sums = flips.sums_of(codes_VI[:, None], LABELS_N[:1], FOLDS_N[:1])
    assert feature_sums.decode(encoded(sums))[1].turned == 1


def test_only_square_pictures_are_turned_across_their_diagonal() -> None:
    by_label = bytes([Turn.ALL, Turn.HORIZONTAL])
    assert flips.of_pictures(by_label, np.array([0, 1, 5]), (3, 8, 8)).tolist() == [Turn.ALL, Turn.HORIZONTAL, 0]
    assert flips.of_pictures(by_label, np.array([0]), (3, 8, 12)).tolist() == [Turn.BOTH]


def test_a_probe_lies_between_the_sums_and_the_model_labelled_ones() -> None:
    """BF-251."""
    data = with_probe(CELLS, b"others")
    assert flips.encode_probe(flips.probe_in(data)) == flips.encode_probe(CELLS)
    assert feature_sums.decode(data)[1].count == 60
    assert feature_sums.model_labelled_in(data) == b"others"
    assert flips.probe_in(with_probe([])) == []


def test_sums_without_copies_lie_before_the_probe() -> None:
    """BF-252."""
    plain = with_probe([])
    flipped = flips.sums_of(CODES_VNI, LABELS_N, FOLDS_N)
    data = encoded(flipped, b"others", plain=plain, probe=flips.encode_probe(CELLS))
    assert feature_sums.plain_in(data) == plain
    assert encoded(feature_sums.decode(data)[1]) == encoded(flipped)
    assert len(flips.probe_in(data)) == len(CELLS)
    assert feature_sums.plain_in(plain) == b""


@pytest.mark.parametrize("change", [{"label": 3}, {"fold": 4}, {"fold": 0}, {"pictures": 99}, {"pictures": 1}])
def test_an_impossible_probe_is_rejected(change) -> None:
    with pytest.raises(RemoteProtocolError, match="probe"):
        flips.probe_in(with_probe([*CELLS[:-1], replace(CELLS[-1], **change)]))
