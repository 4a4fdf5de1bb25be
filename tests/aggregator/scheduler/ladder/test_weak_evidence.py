"""Test pictures and other days decide on fine-tuning and on rungs. Similar pictures do no harm."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.models import evaluation
from bitfleet.aggregator.planner.accuracy import Basis, ModelAccuracy
from bitfleet.aggregator.storage.history import DAY_S
from bitfleet.aggregator.storage.tables import Round
from bitfleet.protocol.classifier.held_out import Grouping, encode_grouping
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY

pytestmark = pytest.mark.scenario

SIMILAR = encode_grouping(Grouping("", 0, 0b11))
DAYS = encode_grouping(Grouping("days", 4, 0b11))


def tuning(open_fleet: Opener, right: tuple[int, ...], grouping: bytes, names: str = "a", **job) -> Ladder:
    """A fleet that fine-tunes its top rung once."""
    ladder = Ladder.of(open_fleet, {"W8A8": right}, names, training_share=1.0, passes_per_picture=0, **job)
    ladder.grouping = grouping
    ladder.validation_accuracy = {each: each / 100 for each in range(101)}
    return ladder


def add_tests(ladder: Ladder, names: str = "a", source: str = "first") -> None:
    for name in names:
        ladder.fleet.devices[name].say_birth(test_source=f"{source} {name}")


def notes(ladder: Ladder) -> str:
    return "\n".join(row.note for row in ladder.fleet.rows(Round))


def figure(ladder: Ladder) -> ModelAccuracy:
    with ladder.fleet.context.store.reading() as session:
        return evaluation.of_rungs(session, ladder.fleet.context)["W8A8"]


@pytest.mark.parametrize(
    ("right", "grouping", "tested", "is_released"),
    [
        ((84, 90), DAYS, None, True),
        ((84, 90), SIMILAR, None, False),
        ((55, 90), SIMILAR, None, True),
        ((84, 90), SIMILAR, (50, 60), True),
        ((55, 90), SIMILAR, (44, 42), False),
        ((55, 90), DAYS, (44, 42), True),
        ((55, 90), DAYS, (44, 36), False),
        ((84, 70), DAYS, (50, 70), True),
    ],
)
def test_which_fine_tuning_is_released(open_fleet: Opener, right, grouping, tested, is_released) -> None:
    """BF-341."""
    ladder = tuning(open_fleet, right, grouping, required_gain=0.0)
    if tested:
        ladder.tested = {"W8A8": tested}
        add_tests(ladder)
    ladder.rest()
    assert ladder.trainings()
    assert bool(ladder.released().trained) == is_released
    assert "compared with the pretrained network again" not in notes(ladder)
    if tested:
        assert (figure(ladder).basis, figure(ladder).value) == (Basis.TEST, tested[is_released] / 100)


@pytest.mark.parametrize(("twin_share", "is_released"), [(0.1, True), (0.5, False)])
def test_four_bits_need_a_clear_gain_only_among_twins(open_fleet: Opener, twin_share, is_released) -> None:
    ladder = tuning(open_fleet, (100,), SIMILAR, required_gain=0.0)
    ladder.right["W4A4"] = 84, 90
    ladder.twin_share = twin_share
    ladder.budget("a", 60)
    ladder.rest()
    assert bool(ladder.released("W4A4").trained) == is_released
    assert ("add test pictures or labels of another day" in notes(ladder)) != is_released


def test_a_gain_on_similar_pictures_does_not_raise_the_figure(open_fleet: Opener) -> None:
    ladder = tuning(open_fleet, (55, 90), SIMILAR)
    ladder.rest()
    assert ladder.released().trained
    assert figure(ladder).text == "55% on similar pictures, before fine-tuning"
    assert "Fine-tuning has added 35 points" in figure(ladder).method


@pytest.mark.parametrize(("tested", "stays"), [((50, 36), False), ((50, 47), True), ((50, 70), True)])
def test_new_test_pictures_judge_fine_tuning_again_once(open_fleet: Opener, tested, stays) -> None:
    ladder = tuning(open_fleet, (55, 90), SIMILAR)
    ladder.rest()
    trainings = len(ladder.trainings())
    ladder.tested = {"W8A8": tested}
    add_tests(ladder)
    ladder.rest()
    assert bool(ladder.released().trained) == stays
    assert ("which is better on 100 test pictures: 50% against 36%" in notes(ladder)) != stays
    assert ladder.models["a"][-1].version == ladder.released().version

    add_tests(ladder, source="one more")
    ladder.rest()
    assert (notes(ladder).count("network again"), len(ladder.trainings())) == (1, trainings)
    ladder.fleet.clock.pass_(DAY_S)
    ladder.wake("a")
    ladder.rest()
    assert notes(ladder).count("network again") == 1 + stays


def test_labels_of_another_day_judge_fine_tuning_again(open_fleet: Opener) -> None:
    ladder = tuning(open_fleet, (55, 90), SIMILAR)
    ladder.rest()
    ladder.grouping = DAYS
    ladder.right["W8A8"] = 70, 36
    ladder.label("a", ant=range(55))
    ladder.rest()
    assert not ladder.released().trained


def test_one_of_three_sites_cannot_undo_fine_tuning(open_fleet: Opener) -> None:
    ladder = tuning(open_fleet, (55, 90), SIMILAR, "abc")
    ladder.rest()
    ladder.tested = {"W8A8": (60, 70)}
    ladder.tested_by["c"] = {"W8A8": (100, 0)}
    add_tests(ladder, "abc")
    ladder.rest()
    assert ladder.released().trained
    assert "stays fine-tuned" in notes(ladder)


@pytest.mark.parametrize(
    ("grouping", "tested", "runs"),
    [
        (SIMILAR, {}, "W8A8"),
        (DAYS, {}, "W4A4"),
        (SIMILAR, {"W8A8": (50,), "W4A4": (80,)}, "W4A4"),
        (DAYS, {"W8A8": (80,), "W4A4": (60,)}, "W8A8"),
    ],
)
def test_a_device_on_mains_power_takes_fewer_bits_only_for_new_pictures(open_fleet, grouping, tested, runs) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (80,), "W4A4": (100,)}, "ab", training_share=0.0)
    ladder.grouping = grouping
    ladder.tested = tested
    add_tests(ladder, "b" if tested else "")
    ladder.budget("a", 60)
    ladder.rest()
    assert ladder.runs("b") == runs
    ladder.budget("a", MAINS_J_PER_DAY)
    ladder.rest()
    assert ladder.runs("a") == runs
