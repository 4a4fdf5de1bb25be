"""The rule for turns, on features whose behaviour under each turn is known."""

from dataclasses import replace

import numpy as np
import pytest

from bitfleet.aggregator.planner.flips import Decision, allowed, helpful
from bitfleet.protocol.classifier import flips
from bitfleet.protocol.classifier.flips import Turn

ROOTS = 32


def centres(classes: int) -> np.ndarray:
    """Return float64[K, V, I] for classes that every turn keeps."""
    return np.random.default_rng(0).normal(0, 20, (classes, 1, 2 * ROOTS)).repeat(4, axis=1)


def judged(centres_KVI: np.ndarray, before: Turn = Turn.NONE, seed: int = 0) -> Turn | None:
    labels = [label for label in range(len(centres_KVI)) for _ in range(20)]
    codes_NVI = np.random.default_rng([1, seed]).normal(128 + centres_KVI[labels], 15).clip(0, 255).astype(np.uint8)
    return allowed(flips.add_cells(map(flips.cell_of_picture, codes_NVI, labels, range(len(labels)))), ROOTS, before)


@pytest.mark.parametrize("classes", [2, 20])
def test_two_classes_that_mirror_each_other_rule_out_the_mirror(classes) -> None:
    found = centres(classes)
    found[1] = found[0] + found[1] / 2  # they have much in common
    assert judged(found) == Turn.ALL
    found[[0, 1], 1] = found[[1, 0], 0]
    assert judged(found, Turn.ALL) == Turn.VERTICAL


def test_a_lever_whose_angle_is_the_class_gets_no_turns() -> None:
    angles = np.arange(8)
    assert judged(centres(8)[:, 0][np.column_stack([angles, 4 - angles, -angles, 2 - angles]) % 8]) == Turn.NONE


def test_labels_that_say_nothing_are_no_evidence() -> None:
    assert {judged(0 * centres(5), seed=seed) for seed in range(10)} == {None}


def test_a_turn_near_the_limit_stays_as_it_was() -> None:
    found = centres(5)
    found[:, 1:] *= 0.7
    assert [judged(found, before) for before in (Turn.NONE, Turn.ALL)] == [Turn.NONE, Turn.ALL]


@pytest.mark.parametrize(
    ("pictures", "applies", "is_outdated"),
    [
        ({0: 19, 1: 6, 2: 0}, True, False),
        ({0: 20, 1: 10, 2: 0}, True, True),
        ({0: 10, 1: 10}, True, True),
        ({0: 10, 1: 10, 2: 1}, False, True),
        ({0: 10, 1: 10, 2: 0, 3: 0}, False, True),
    ],
)
def test_only_a_new_class_suspends_a_decision(pictures, applies, is_outdated) -> None:
    decision = Decision(Turn.ALL, {0: 10, 1: 10, 2: 0})
    assert (decision.applies_to(pictures), decision.is_outdated(pictures)) == (applies, is_outdated)


@pytest.mark.parametrize(
    ("keeping", "gains", "chosen"),
    [
        (Turn.ALL, {}, Turn.ALL),
        (Turn.ALL, {Turn.VERTICAL: -1, Turn.ALL: 1}, Turn.ALL),
        (Turn.BOTH, {Turn.BOTH: -1, Turn.HORIZONTAL: 1}, Turn.HORIZONTAL),
        (Turn.VERTICAL, {Turn.VERTICAL: -1, Turn.ALL: 1}, Turn.NONE),
    ],
    ids=["older agents", "they help together", "one helps", "upside-down signs"],
)
def test_flips_that_lose_on_validation_pictures_are_dropped(keeping, gains, chosen) -> None:
    silent = flips.Cell(0, 0, 1, np.zeros((4, 1), np.int64))
    assert helpful(flips.add_cells([silent, replace(silent, gains=gains)]), keeping) == chosen
