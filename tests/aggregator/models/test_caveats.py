"""A fleet's accuracy says when it rests on little, and when its method has changed."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.models import evaluation
from bitfleet.aggregator.planner.accuracy import NEW_BASIS_S, Basis, ModelAccuracy
from bitfleet.model import _from_record
from bitfleet.protocol.classifier import held_out
from bitfleet.protocol.wire.tasks import REMEMBERS_FOLDS

ON_DAYS = ModelAccuracy(version=1, value=0.76, basis=Basis.DAYS, pictures=120, measured=120, groups=6, devices=1)
SIMILAR = ON_DAYS.model_copy(update={"basis": Basis.SIMILAR})


@pytest.mark.parametrize(
    ("facts", "ending"),
    [
        ({"fleet_devices": 1, "fleet_pictures": 120}, "on other days"),
        ({"fleet_devices": 3, "fleet_pictures": 320}, "on other days, from 1 of 3 devices"),
        ({"fleet_devices": 1, "fleet_pictures": 320, "measured": 20}, "on other days, from 20 of 320 pictures"),
        ({"fleet_devices": 3000, "fleet_pictures": 300_000, "devices": 100}, "on other days"),
    ],
)
def test_the_headline_says_if_it_rests_on_a_small_part_of_the_fleet(facts, ending):
    assert ON_DAYS.model_copy(update=facts).text.endswith(ending)


@pytest.mark.parametrize(
    ("facts", "text"),
    [
        ({"groups": 2}, "76% (39 to 94) on other days"),
        ({"groups": 2, "measured": 40}, "76% on other days, from only 2 days"),
        ({"groups": 1, "measured": 40, "fleet_devices": 2}, "76% on other days, from 1 of 2 devices and only 1 day"),
        ({"groups": 3, "measured": 40}, "76% (44 to 92) on other days"),
    ],
)
def test_a_gain_on_one_or_two_days_has_no_range(facts, text):
    accuracy = ON_DAYS.model_copy(update=facts)
    assert accuracy.text == text
    assert accuracy.predicts_new_pictures


def test_a_change_of_basis_is_mentioned_for_a_week():
    changed = ON_DAYS.with_change_of_basis(SIMILAR, 1e9)
    assert "earlier figures were on similar pictures" in changed.caveats[0]
    assert ON_DAYS.with_change_of_basis(changed, 1e9 + 60).caveats == changed.caveats
    assert not ON_DAYS.with_change_of_basis(changed, 1e9 + NEW_BASIS_S).caveats
    assert not ON_DAYS.with_change_of_basis(ON_DAYS, 1e9).caveats


def stated(ladder: Ladder) -> ModelAccuracy:
    ladder.rest()
    row = ladder.released()
    with ladder.fleet.context.store.reading() as session:
        return evaluation.accuracy_of(session, None, row)


@pytest.mark.scenario
def test_a_fleet_counts_the_trainers_without_a_record(open_fleet: Opener):
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90)}, "ab")
    older = ladder.fleet.devices["b"]
    older.say_birth(codecs=tuple(each for each in older.birth["codecs"] if each != REMEMBERS_FOLDS))
    accuracy = stated(ladder)
    assert (accuracy.fleet_devices, accuracy.fleet_pictures) == (2, 200)
    (caveat,) = accuracy.caveats
    assert caveat.startswith("The figure may be too high: 1 device cannot tell which pictures fine-tuned the model.")


@pytest.mark.scenario
def test_a_device_that_misses_its_record_after_it_has_scored_is_counted_too(open_fleet: Opener):
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90)}, "ab")
    assert not stated(ladder).caveats
    upgraded = ladder.fleet.devices["b"]
    upgraded.say_birth(codecs=tuple(each for each in upgraded.birth["codecs"] if each != REMEMBERS_FOLDS))
    assert stated(ladder).unrecorded_devices == 1


@pytest.mark.scenario
def test_a_fleet_gives_no_figure_for_small_classes(open_fleet: Opener):
    ladder = Ladder.of(open_fleet, {"W8A8": (80,)}, "")
    ladder.join("a", {"ant": range(30), "bee": range(5), "cat": range(5)})
    accuracy = stated(ladder)
    assert (accuracy.text, accuracy.range) == ("not known yet, as there are too few pictures", None)
    assert "about 10 pictures" in accuracy.caveats[0]


@pytest.mark.scenario
def test_the_next_versions_keep_a_change_of_basis(open_fleet: Opener):
    ladder = Ladder.of(open_fleet, {"W8A8": (80,)})
    ladder.grouping = held_out.encode_grouping(held_out.Grouping("", 0, 0b11))
    assert not stated(ladder).caveats
    ladder.grouping = held_out.encode_grouping(held_out.Grouping("days", 5, 0b11))
    for count in (51, 52):
        ladder.label("a", ant=range(count))
        accuracy = stated(ladder)
        assert (accuracy.basis, accuracy.previous_basis) == (Basis.DAYS, Basis.SIMILAR)


def test_in_python_a_value_always_has_a_range():
    record = ON_DAYS.model_copy(update={"groups": 2, "measured": 40}).model_dump(mode="json")
    assert record["range"] is None
    assert (_from_record(record).value, _from_record(record).range) == (0.76, (0, 1))
