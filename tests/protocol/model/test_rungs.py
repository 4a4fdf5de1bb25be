"""Names of rungs, and the scores by which devices rate them."""

import numpy as np
import pytest

from bitfleet.protocol.classifier.feature_sums import FOLDS
from bitfleet.protocol.classifier.held_out import HeldOut, Score, decode_score, encode_score
from bitfleet.protocol.errors import RemoteProtocolError, Unsupported
from bitfleet.protocol.model.feature_layers import cells
from bitfleet.protocol.model.rungs import (
    network_of,
    parse_rung,
    parse_typed,
    precision_of,
    stored_name,
    typed_precision,
    with_pixels,
)
from bitfleet.protocol.networks import resnet18_layout


def test_a_rung_is_a_precision_and_a_width() -> None:
    """BF-154."""
    rung = parse_rung("W4A4@96")
    assert (str(rung), str(precision_of(rung))) == ("W4A4@96", "W4A4")
    assert network_of(rung, resnet18_layout(input_shape=(3, 120, 160))).input_shape == (3, 72, 96)


@pytest.mark.parametrize("name", ["W4A4@", "W4A4@7", "W4A4@1025", "W4A4@-96", "W4A4@٩٦", "W4A4@96@96", "@96"])
def test_other_names_are_rejected(name: str) -> None:
    with pytest.raises(Unsupported):
        parse_rung(name)


@pytest.mark.parametrize(
    ("typed", "stored", "shown"),
    [("w4a4@96", "W4A4@96", "W4A4@96"), (" W8A8@224 ", "W8A8", "W8A8@224"), ("FP32", "fp32", "fp32")],
)
def test_a_name_is_typed_in_either_case_and_shown_with_its_pixels(typed: str, stored: str, shown: str) -> None:
    network = resnet18_layout(input_shape=(3, 224, 224))
    assert str(parse_typed(typed)) == shown
    assert stored_name(typed, network) == stored
    assert with_pixels(stored, network) == shown


def test_a_precision_takes_no_pixels() -> None:
    with pytest.raises(Unsupported, match="no input size here, as in W4A4"):
        typed_precision("w4a4@96")


def test_the_cells_of_a_layout_overlap_where_four_does_not_divide_the_side() -> None:
    """BF-158."""
    rows = cells((1, 6, 1))[:, ::4].T
    assert [np.flatnonzero(row).tolist() for row in rows] == [[0, 1], [1, 2], [3, 4], [4, 5]]


def test_a_score_counts_right_answers_and_their_direction() -> None:
    """BF-155."""
    judges = HeldOut(np.array([3, 5]), np.tile(np.array([[1, 0], [-1, 0]], np.float32), (FOLDS, 1, 1)))
    x_NI, labels_N, folds_N = (
        np.array([[2], [-1], [1], [1]], np.float32),
        np.array([3, 5, 5, 3]),
        np.array([0, 1, 1, 7]),
    )
    score = Score.of(judges, x_NI, labels_N, folds_N)
    assert (score.pictures, score.right, score.held_back, round(score.merit, 4)) == (4, 3, 3, 2 + 2 - 1)
    assert encode_score(Score(4, 3, 3, 3.0)).hex() == "4246534301" + "04000000" + 2 * "03000000" + "00004040"


@pytest.mark.parametrize("score", [Score(1, 2), Score(1, 1, 2), Score(4, 4, 1, 2.5), Score(4, 4, 1, float("nan"))])
def test_an_impossible_score_is_rejected(score: Score) -> None:
    with pytest.raises(RemoteProtocolError):
        decode_score(encode_score(score))
