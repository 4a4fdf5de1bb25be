"""Pictures that are deleted and copied in again cost neither the fine-tuning nor what the owner has decided."""

import json
from dataclasses import replace

import pytest
from support.fleets.fleet import Fleet, Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.solved_fleet import SOLVED, has, joined, problems, ready, round_of

from bitfleet.aggregator import rounds
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.health.maintenance import repair
from bitfleet.aggregator.models import classes, exports
from bitfleet.aggregator.scheduler.ladder.forgetting import KEPT_S
from bitfleet.aggregator.storage.tables import BaseStep, Export, Model
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.wire.messages import NO_PICTURES

pytestmark = pytest.mark.scenario

RIGHT = {"W8A8": (80, 90), "W4A4": (70, 85)}


def delete_pictures(fleet: Fleet, *names: str) -> None:
    for name in names:
        fleet.devices[name].samples = 0
        fleet.devices[name].say_birth(source=NO_PICTURES, classes=(), class_source="")


def learned(fleet: Fleet) -> set[str]:
    facts = onnx_file.metadata(fleet.shared.blobs.get(fleet.rows(Export)[-1].digest))
    return set(json.loads(facts.get("bitfleet.class_names", "[]"))) - {""}


# --- fine-tuning ---


def withdrawn(open_fleet: Opener, *rungs: str) -> tuple[Ladder, dict[str, Model]]:
    """Fine-tune some rungs, and delete all pictures. Also return each rung's last version."""
    ladder = Ladder.of(open_fleet, RIGHT, "ab"[: len(rungs)])
    if "W4A4" in rungs:
        ladder.budget("b", 50)
    ladder.rest()
    tuned = {rung: ladder.released(rung) for rung in rungs}
    assert all(row.trained for row in tuned.values())
    delete_pictures(ladder.fleet, *ladder.fleet.devices)
    ladder.rest()
    assert not ladder.released().held_out
    assert {offers[-1].version for offers in ladder.models.values()} == {ladder.released().version}
    return ladder, tuned


def stored_tuned_files(fleet: Fleet) -> set[str]:
    tuned = {row.version: row for row in fleet.rows(Model) if row.trained}
    digests = {digest for row in tuned.values() for digest in row.files}
    digests |= {file.digest for file in fleet.rows(Export) if file.version in tuned}
    digests |= {step.state for step in fleet.rows(BaseStep)}
    return digests & fleet.shared.blobs.sizes().keys()


def backbones_in_use(ladder: Ladder) -> set[str]:
    files = (ladder.fleet.shared.blobs.get(offers[-1].digest.hex()) for offers in ladder.models.values())
    return {onnx_file.metadata(file)["bitfleet.backbone"] for file in files}


@pytest.mark.smoke
def test_every_rung_returns_with_its_pictures_after_a_restart_and_is_not_trained_again(open_fleet: Opener) -> None:
    ladder, tuned = withdrawn(open_fleet, "W8A8", "W4A4")
    fleet = ladder.fleet
    fleet.restart()
    fleet.shared.keep = replace(fleet.shared.keep, rounds=1)
    fleet_commands.prune(fleet.shared)
    fleet.clock.pass_(KEPT_S - 3600)
    ladder.offers.clear()
    for name in "ab":
        ladder.label(name)
    ladder.rest()
    assert backbones_in_use(ladder) == {row.backbone for row in tuned.values()}
    fleet.clock.pass_(KEPT_S)
    for name in "ab":
        ladder.wake(name)
    ladder.rest()
    assert backbones_in_use(ladder) == {row.backbone for row in tuned.values()}
    assert not ladder.trainings()


def test_a_backbone_outlasts_a_second_deletion_while_it_returns(open_fleet: Opener) -> None:
    ladder, tuned = withdrawn(open_fleet, "W8A8")
    ladder.label("a")
    while not ladder.released().held_out:
        ladder.fleet.clock.pass_(10)
        ladder.fleet.run()
        if ladder.fleet.devices["a"].has_offer:
            ladder.answer(ladder.fleet.devices["a"])
            ladder.fleet.run()
    assert not ladder.released().trained
    ladder.fleet.devices["a"].inbox.clear()
    delete_pictures(ladder.fleet, "a")
    ladder.rest()
    assert not ladder.released().held_out
    ladder.label("a")
    ladder.rest()
    assert backbones_in_use(ladder) == {tuned["W8A8"].backbone}


def test_after_a_day_the_layers_are_erased_although_a_backup_was_running(open_fleet: Opener) -> None:
    ladder, tuned = withdrawn(open_fleet, "W8A8")
    fleet = ladder.fleet
    fleet.clock.pass_(KEPT_S)
    with fleet.shared.blobs.held():
        fleet.run()
    assert stored_tuned_files(fleet)
    with pytest.raises(CommandRefused):
        rounds.roll_back(fleet.context, tuned["W8A8"].version, "asked")
    fleet.restart()
    fleet.run()
    assert not stored_tuned_files(fleet)
    repair.Scrubber(fleet.shared).run()
    assert not fleet.shared.blobs.damaged
    ladder.label("a")
    ladder.rest()
    assert ladder.released().trained
    assert set(ladder.released().trained_in).isdisjoint(tuned["W8A8"].trained_in)


@pytest.mark.parametrize("cause", ["reset", "forget", "other classes", "damage"])
def test_what_keeps_a_backbone_from_returning(open_fleet: Opener, cause: str) -> None:
    ladder, tuned = withdrawn(open_fleet, "W8A8")
    fleet = ladder.fleet
    pictures = {"ant": range(50), "bee": range(50)}
    if cause == "reset":
        assert rounds.reset(fleet.context) == ["W8A8"]
    elif cause == "forget":
        assert fleet_commands.forget(fleet.shared, "a").rungs == ("W8A8",)
        del fleet.devices["a"]
    elif cause == "damage":
        fleet.shared.blobs.file(tuned["W8A8"].digest).write_bytes(b"damaged")
    else:
        pictures = {"dog": range(50), "elk": range(50)}
    ladder.join("c", pictures)
    ladder.rest()
    assert ladder.released().coverage.keys() == pictures.keys()
    assert set(ladder.released().trained_in).isdisjoint(tuned["W8A8"].trained_in)


@pytest.mark.parametrize("stopped_s", [0.0, KEPT_S])
def test_a_withdrawal_that_fails_is_repeated(open_fleet: Opener, monkeypatch, stopped_s: float) -> None:
    def disk_full(*_: object) -> None:
        raise OSError("No space left on device")

    ladder = Ladder.of(open_fleet, RIGHT)
    ladder.rest()
    tuned = ladder.released()
    delete_pictures(ladder.fleet, "a")
    with monkeypatch.context() as patch:
        patch.setattr(exports, "register", disk_full)
        with pytest.raises(OSError, match="No space"):
            ladder.rest()
    ladder.fleet.clock.pass_(stopped_s)
    ladder.fleet.restart()
    ladder.rest()
    assert not ladder.released().held_out
    assert (tuned.digest in ladder.fleet.shared.blobs) == (stopped_s < KEPT_S)


# --- the owner's decisions ---

USUAL = {"ant": range(20), "bee": range(20)}
ALL = USUAL | {"cat": range(20), "dog": range(20), "elk": range(20), "fox": range(20)}


@pytest.fixture
def fleet(open_fleet: Opener) -> Fleet:
    fleet = ready(open_fleet(replace(SOLVED, training_share=0.0)))
    joined(fleet, "a", **ALL)
    round_of(fleet)
    return fleet


def show(fleet: Fleet, removed: int = 0, **pictures: range) -> set[str]:
    """Give the device pictures, of which some have a `removed` class. Return the classes that the fleet then learns."""
    has(fleet.devices["a"], **pictures)
    fleet.devices["a"].samples -= removed
    round_of(fleet)
    return learned(fleet)


def test_names_merges_and_removals_outlive_their_classes_however_often_they_are_empty(fleet: Fleet) -> None:
    classes.change_class(fleet.context, "fox", new_name="Fuchs")
    classes.change_class(fleet.context, "cat", same_as="dog")
    classes.change_class(fleet.context, "elk", remove=True)
    for _ in range(3):  # new positions would use up the network's outputs
        assert show(fleet, **USUAL) == {"ant", "bee"}
        assert {"Fuchs", "fox", "cat", "dog", "elk"}.isdisjoint(classes.names_of(fleet.context))
        fleet.restart()
        fleet.clock.pass_(2 * KEPT_S)
        assert show(fleet, removed=20, **ALL) == {"ant", "bee", "dog", "Fuchs"}
        assert fleet.rows(Model)[-1].coverage == {"ant": 20, "bee": 20, "dog": 40, "Fuchs": 20}
    assert not problems(fleet)


def test_a_name_that_another_class_has_taken_does_not_return(fleet: Fleet) -> None:
    classes.change_class(fleet.context, "fox", new_name="wild")
    show(fleet, **USUAL)
    classes.change_class(fleet.context, "bee", new_name="wild")
    assert show(fleet, fox=range(20), **USUAL) == {"ant", "wild", "fox"}


def test_the_operator_can_bring_back_a_class_that_no_device_announces(fleet: Fleet) -> None:
    """A device then reads `cat/DCIM` as that class again."""
    show(fleet, cat=range(20), **USUAL)
    show(fleet, **USUAL)
    assert "cat" not in classes.names_of(fleet.context)
    classes.change_class(fleet.context, "cat")
    fleet.run()
    assert "cat" in classes.names_of(fleet.context)
    assert show(fleet, cat=range(20), **USUAL) == {"ant", "bee", "cat"}


def test_a_class_that_returns_while_its_device_has_an_offer_is_learned(fleet: Fleet) -> None:
    show(fleet, **USUAL)
    device = fleet.devices["a"]
    has(device, ant=range(21), bee=range(20))
    fleet.clock.pass_(100)
    fleet.run()
    assert device.has_offer
    has(device, cat=range(20), **USUAL)
    device.samples = 40
    assert device.deliver_update().outcome == "accepted"
    device.samples = 60
    fleet.run()
    round_of(fleet)
    assert learned(fleet) == {"ant", "bee", "cat"}
