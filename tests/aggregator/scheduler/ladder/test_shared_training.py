"""With `mqat`, one training serves the top rung and the lower ones."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import ENERGY_MJ, Ladder

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.storage.tables import Round
from bitfleet.protocol import networks
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.wire.tasks import SHARED

BETTER = {"W8A8": (90, 94), "W4A8": (88, 93), "W4A4": (86, 92), "W1A4": (50, 90)}


def sharing(open_fleet: Opener, right=BETTER, **job) -> Ladder:
    """Return a fleet in which `a` runs W4A4 and `b` the top rung."""
    ladder = Ladder.of(open_fleet, right, "ab", method="mqat", **job)
    ladder.budget("a", 60)
    return ladder


@pytest.mark.smoke
def test_the_rungs_in_use_are_trained_once_together(open_fleet: Opener) -> None:
    """BF-163."""
    ladder = sharing(open_fleet)
    ladder.rest()
    offers = ladder.trainings("a")
    assert [(each.rungs, each.precision) for each in offers] == ROUNDS * [(("W8A8", "W4A4"), "W8A8+W4A4")]
    assert networks.parse(offers[0].architecture).classes == 2 * len(offers[0].classes)
    assert (ladder.runs("a"), ladder.rung("W4A4").accuracy, ladder.rung("W8A8").accuracy) == ("W4A4", 0.92, 0.94)
    assert ladder.released("W4A4").trained_in == ladder.released().trained_in
    with ladder.fleet.context.store.reading() as session:
        (training,) = recent(session, ladder.fleet.context)
    assert {each.rung: (each.before, each.after) for each in training.results} == {
        "W8A8": (0.9, 0.94),
        "W4A4": (0.86, 0.92),
    }


@pytest.mark.scenario
def test_a_device_that_moves_to_another_rung_needs_no_training(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER, "ab", method="mqat")
    ladder.rest()
    ladder.budget("a", 60)
    ladder.rest()
    assert (ladder.runs("a"), ladder.rung("W4A4").trained, len(ladder.trainings("a"))) == ("W4A4", True, ROUNDS)


@pytest.mark.scenario
def test_a_rung_with_only_fewer_weight_bits_is_trained_before_anybody_needs_it(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, BETTER, "", method="best", precisions=tuple(map(parse_rung, BETTER)))
    ladder.join("a", energy_mj=ENERGY_MJ | {"W4A8": 70.0})
    ladder.rest()
    assert {(each.rungs, each.method) for each in ladder.trainings()} == {(("W8A8", "W4A8"), "mqat+kure+stored+tune")}


@pytest.mark.scenario
def test_a_rung_that_the_shared_layers_make_worse_tries_them_only_once(open_fleet: Opener) -> None:
    ladder = sharing(open_fleet, BETTER | {"W4A4": (90, 78)})
    ladder.rest()
    ladder.fleet.restart()
    ladder.rest()
    assert (ladder.rung("W8A8").trained, ladder.rung("W4A4").trained) == (True, False)
    assert [row.ending for row in ladder.fleet.rows(Round)].count(Ending.NO_BETTER) == 1


@pytest.mark.scenario
def test_one_bit_weights_still_train_alone(open_fleet: Opener) -> None:
    ladder = sharing(open_fleet)
    ladder.budget("a", 25)
    ladder.rest()
    assert ladder.runs("a") == "W1A4"
    assert {each.rungs for each in ladder.trainings() if "W1A4" in each.precision} == {()}


@pytest.mark.scenario
def test_a_rung_trains_alone_if_no_device_can_train_them_together(open_fleet: Opener) -> None:
    ladder = sharing(open_fleet)
    for device in ladder.fleet.devices.values():
        device.say_birth(codecs=tuple(each for each in device.birth["codecs"] if each != SHARED))
    ladder.rest()
    assert {each.precision for each in ladder.trainings()} == {"W4A4"}
    assert "its agent is too old to fine-tune several rungs together" in ladder.says()


@pytest.mark.scenario
def test_a_forgotten_device_takes_the_layers_of_all_rungs_with_it(open_fleet: Opener) -> None:
    ladder = sharing(open_fleet)
    ladder.rest()
    before = set(ladder.released("W4A4").trained_in)
    ladder.join("c")
    fleet_commands.forget(ladder.fleet.shared, "b")
    ladder.silent.add("b")
    ladder.rest()
    assert before.isdisjoint([*ladder.released().trained_in, *ladder.released("W4A4").trained_in])
