"""How a model's accuracy follows from results that cover only some of the pictures."""

from dataclasses import replace

import pytest

from bitfleet.aggregator.planner.accuracy import Basis, Result, best_of, estimate, on_test_pictures, pair_results
from bitfleet.protocol.classifier import held_out
from bitfleet.protocol.classifier.accuracy import Claim
from bitfleet.protocol.classifier.gain import Change, judge_change
from bitfleet.protocol.classifier.held_out import Grouping, Score, encode_score
from bitfleet.protocol.errors import Malformed

OBJECTS = Grouping("objects", 2, 0b11)
EASY = Result(80, 100, OBJECTS, validation=Result(45, 50))
HARD = Result(40, 100, OBJECTS, validation=Result(0, 0))
REFERENCE = {"easy": EASY, "hard": HARD}


def test_easy_validation_pictures_add_only_their_gain() -> None:
    found = estimate(1, 2, {"easy": Result(48, 50, OBJECTS, is_partial=True)}, [REFERENCE])
    assert found.value == pytest.approx(0.60 + 0.06)
    assert (
        found.method == "Estimated for 200 pictures on 2 devices, from its gain over a pretrained model on 50 of them."
    )


def test_hard_validation_pictures_do_not_make_a_model_perfect() -> None:
    reference = {"a": Result(90, 100, OBJECTS, validation=Result(12, 20))}
    assert estimate(1, 2, {"a": Result(16, 20, OBJECTS, is_partial=True)}, [reference]).value == pytest.approx(0.95)


def test_a_fall_shows_in_full_while_a_device_is_away() -> None:
    assert estimate(1, 2, {"easy": replace(EASY, right=50)}, [REFERENCE]).value == pytest.approx(0.30)


def test_a_reference_of_other_pictures_is_not_used() -> None:
    found = estimate(1, 2, {"easy": Result(90, 100, OBJECTS, is_partial=True)}, [REFERENCE])
    assert (found.value, found.pictures, found.devices) == (0.9, 100, 1)


def test_a_device_that_joins_adds_its_own_result() -> None:
    found = estimate(1, 2, {"easy": EASY, "new": Result(90, 100, OBJECTS)}, [REFERENCE])
    assert (found.value, found.pictures, found.measured) == (0.7, 300, 200)


def test_a_device_with_one_object_counts_only_if_there_is_nothing_better() -> None:
    one_object = {"porch": Result(36, 36, replace(OBJECTS, held_back=""))}
    found = estimate(1, 2, REFERENCE | one_object)
    assert (found.value, found.devices, found.basis) == (0.6, 2, Basis.OBJECTS)
    assert estimate(1, 2, one_object).text == "100% on similar pictures"
    assert estimate(1, 4, one_object) is None


@pytest.mark.parametrize(("value", "warns"), [(0.7, False), (1.0, True)])
def test_test_pictures_that_are_too_easy_get_a_warning(value: float, warns: bool) -> None:
    assert ("copies" in best_of(on_test_pictures(1, value, 300), estimate(1, 2, REFERENCE)).text) == warns


@pytest.mark.parametrize(
    ("gain", "pictures", "groups", "change"),
    [
        (0, 100, 2, Change.TOO_FEW),
        (0.5, 6, 6, Change.TOO_FEW),
        (0, 300, 300, Change.NO_CLEAR_CHANGE),
        (0.06, 300, 300, Change.GAIN),
        (-0.3, 100, 2, Change.LOSS),
    ],
)
def test_few_pictures_never_deny_a_gain(gain: float, pictures: int, groups: int, change: Change) -> None:
    assert judge_change(0.5, 0.5 + gain, Claim(0, pictures, groups, "objects").worth) is change


@pytest.mark.parametrize("grouping", ["01", "0401000000", "0103000000", "010100000007"])
def test_an_impossible_grouping_is_rejected(grouping: str) -> None:
    """BF-243."""
    score = encode_score(Score(2, 1))
    assert held_out.decode_with_score(score + bytes.fromhex("020200000003")) == (Score(2, 1), OBJECTS)
    with pytest.raises(Malformed):
        held_out.decode_with_score(score + bytes.fromhex(grouping))


def test_two_models_are_paired_on_the_pictures_that_both_have_classified() -> None:
    pretrained = {"a": Result(80, 100, validation=Result(15, 25)), "b": Result(10, 40)}
    assert pair_results(pretrained, {"a": Result(70, 100)}) == ({"a": pretrained["a"]}, {"a": Result(70, 100)})
    fine_tuned = {"a": Result(20, 25, is_partial=True)}
    assert pair_results(pretrained, fine_tuned) == ({"a": Result(15, 25)}, {"a": Result(20, 25)})
    of_older_agent = {"b": Result(5, 10, is_partial=True)}
    assert pair_results(pretrained, of_older_agent) == ({"b": pretrained["b"]}, of_older_agent)
    assert pair_results(fine_tuned, of_older_agent) == ({}, {})
