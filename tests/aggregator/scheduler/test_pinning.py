"""A pinned device keeps its file while the fleet goes on, and gets the old one when its pin moves back (BF-322)."""

from dataclasses import replace
from pathlib import Path

import pytest
from support.fleets.fleet import JOB as FROM_SCRATCH
from support.fleets.fleet import Fleet, Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.pinned_fleet import learn_labels, pinnable_ladder
from support.fleets.shared_starts import built_once

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.control import device_changes, fleet_commands
from bitfleet.aggregator.api.queries.pins import pins_view
from bitfleet.aggregator.api.views.pins import describe_arrival
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.health.maintenance import retention
from bitfleet.aggregator.models import exports, forgotten, pins
from bitfleet.aggregator.planner.pins import JOB, LATEST, Arrival, Pin
from bitfleet.aggregator.planner.rungs.reasons import Code
from bitfleet.aggregator.rounds import activity, rollback
from bitfleet.aggregator.rounds.rollback import Restored
from bitfleet.aggregator.scheduler import decisions, pinning
from bitfleet.aggregator.storage import backup, restoring
from bitfleet.aggregator.storage.blobs import Keep
from bitfleet.aggregator.storage.tables import Device, Model
from bitfleet.common.progress import ignore
from bitfleet.protocol.wire.messages import ModelOffer
from bitfleet.protocol.wire.tasks import PINS

pytestmark = pytest.mark.scenario

RIGHT = {"W8A8": (96,), "W4A4": (92,), "W1A4": (50,)}


@pytest.fixture
@built_once
def ladder(open_fleet: Opener) -> Ladder:
    """The devices a and b run the top rung, and c runs W4A4. Only c has an agent that is too old for pins."""
    made = Ladder.of(open_fleet, dict(RIGHT), "abc", training_share=0.0)
    for name in "ab":
        device = made.fleet.devices[name]
        device.say_birth(codecs=(*device.birth["codecs"], PINS))
    made.budget("c", 60)
    made.rest()
    return made


def pin_device(fleet: Fleet, name: str, wanted: int | Pin | None) -> None:
    with fleet.context.store.transaction() as session:
        row = session.get_one(Device, name)
        pin = pins.for_device(session, fleet.context, wanted) if isinstance(wanted, int) else wanted
        pinning.set_own(fleet.context, row, pin)
        decisions.assign(session, fleet.job, row)
        exports.offer_model(session, fleet.context, row)


def pin_job(fleet: Fleet, version: int | None = None, group: str = JOB) -> Pin:
    with fleet.context.store.reading() as session:
        pin = pins.for_job(session, fleet.context, version)
    pinning.set_shared(fleet.context, group, pin)
    return pin


def files(ladder: Ladder, names: str = "abc") -> list[bytes]:
    return [ladder.models[name][-1].digest for name in names]


def version_of(ladder: Ladder, name: str) -> int:
    return ladder.models[name][-1].version


def learn(ladder: Ladder, name: str = "b", pictures: int = 50) -> None:
    ladder.label(name, cat=range(pictures))
    ladder.rest()


def arrivals(ladder: Ladder) -> list[Arrival]:
    with ladder.fleet.context.store.reading() as session:
        return pins.arrivals(session, ladder.fleet.context)


@pytest.mark.smoke
def test_a_pinned_job_keeps_its_files_while_one_device_follows_the_latest(ladder: Ladder) -> None:
    tested = files(ladder)
    first = pin_job(ladder.fleet)
    pin_device(ladder.fleet, "b", LATEST)
    learn(ladder, "a")
    assert files(ladder, "ac") == [tested[0], tested[2]]
    assert "cat" in ladder.released("W4A4").coverage
    assert version_of(ladder, "b") == ladder.released().version
    with ladder.fleet.context.store.reading() as session:
        assert pins.lacking_classes(session, version_of(ladder, "a")) == ["cat"]
        assert not activity.delivery(session)

    pin_job(ladder.fleet, version_of(ladder, "b"))
    ladder.rest()
    assert [version_of(ladder, name) for name in "ac"] == [ladder.released(rung).version for rung in ("W8A8", "W4A4")]

    fleet_commands.pause(ladder.fleet.context)
    pin_job(ladder.fleet, first.version)
    ladder.rest()
    assert files(ladder, "ac") == [tested[0], tested[2]]

    pinning.set_shared(ladder.fleet.context, JOB, None)
    ladder.rest()
    assert (files(ladder, "a"), ladder.models["a"][-1].is_pinned) == (files(ladder, "b"), False)


def test_a_devices_pin_wins_over_its_groups_and_that_over_the_jobs(ladder: Ladder) -> None:
    old = version_of(ladder, "a")
    learn(ladder)
    middle = version_of(ladder, "a")
    learn(ladder, pictures=60)
    pin_job(ladder.fleet)
    pin_job(ladder.fleet, middle, "lab")
    fleet_commands.set_group(ladder.fleet.shared, "a", "lab")
    ladder.rest()
    assert (version_of(ladder, "a"), version_of(ladder, "b")) == (middle, ladder.released().version)
    pin_device(ladder.fleet, "a", old)
    ladder.rest()
    assert version_of(ladder, "a") == old


def test_a_budget_does_not_move_a_pinned_device_but_a_fixed_rung_does(ladder: Ladder) -> None:
    tested = files(ladder)
    pin_job(ladder.fleet)
    ladder.budget("a", 60)
    ladder.budget("c", 1000)
    learn(ladder)
    assert files(ladder) == tested
    device = ladder.fleet.device("a")
    assert device.choice.code == Code.PINNED_EXCEEDS
    assert device.reason.endswith("which needs 100 J and exceeds its budget of 60 J a day")
    device_changes.set_rung(ladder.fleet.shared, "a", "W4A4")
    ladder.rest()
    assert files(ladder, "a") == [tested[2]]


def test_a_rollback_returns_a_device_to_the_rung_that_it_had(ladder: Ladder) -> None:
    tested = files(ladder)
    version = version_of(ladder, "c")
    learn(ladder)
    ladder.budget("c", 1000)
    ladder.rest()
    assert ladder.runs("c") == "W8A8"
    pin_job(ladder.fleet, version)
    ladder.rest()
    assert files(ladder) == tested


def test_a_device_that_has_tried_the_pinned_version_gets_it_again(ladder: Ladder) -> None:
    pin_job(ladder.fleet)
    learn(ladder)
    tried = ladder.released("W4A4").version
    for pin in (tried, None):
        pin_device(ladder.fleet, "b", pin)
        ladder.rest()
    assert ladder.runs("b") == "W8A8"
    pin_job(ladder.fleet, tried)
    ladder.rest()
    assert version_of(ladder, "b") == tried
    with ladder.fleet.context.store.reading() as session:
        sentence = describe_arrival(pins_view(session, ladder.fleet.context))
    top, lower = map(ladder.fleet.job.rung_name, ("W8A8", "W4A4"))
    assert sentence.endswith(
        f"version {version_of(ladder, 'a')} ({top}) on 1 of 1, version {tried} ({lower}) on 2 of 2."
    )


def test_pinning_the_newest_version_does_not_move_a_device_that_has_left_its_rung(ladder: Ladder) -> None:
    ladder.budget("b", 60)
    ladder.rest()
    left = version_of(ladder, "b")
    ladder.budget("b", 1000)
    ladder.rest()
    running = files(ladder)
    assert (pin_job(ladder.fleet).version, ladder.runs("b")) == (left, "W8A8")
    learn(ladder)
    ladder.budget("b", 900)
    ladder.rest()
    assert files(ladder) == running


def test_a_restored_backup_has_the_pins_and_their_files(ladder: Ladder, tmp_path: Path) -> None:
    tested = files(ladder)
    pin_job(ladder.fleet)
    learn(ladder)
    fleet = ladder.fleet
    backup.back_up(fleet.folder, tmp_path / "backup.tar", ignore)
    pin_job(fleet)
    ladder.rest()
    assert files(ladder) != tested
    fleet.folder = tmp_path / "restored"
    restoring.restore(tmp_path / "backup.tar", fleet.folder, ignore)
    fleet.restart()
    for name in "abc":
        ladder.wake(name)
    ladder.rest()
    assert files(ladder) == tested


def test_a_devices_pin_gives_it_the_versions_rung(ladder: Ladder) -> None:
    device_changes.set_rung(ladder.fleet.shared, "a", "W8A8")
    pin_device(ladder.fleet, "a", version_of(ladder, "c"))
    ladder.rest()
    assert files(ladder, "a") == files(ladder, "c")


def test_a_new_device_gets_the_pinned_file_that_fits_once_it_has_timed_a_model(ladder: Ladder) -> None:
    tested = files(ladder)
    pin_job(ladder.fleet)
    learn(ladder)
    like = ladder.fleet.devices["c"].birth
    birth = {name: like[name] for name in ("codecs", "precisions", "inferences_per_day")}
    (device,) = ladder.fleet.connected("d", samples=0, birth=birth | {"costs": (), "budget_j_per_day": 60.0})
    ladder.rest()
    device.say_birth(costs=like["costs"])
    ladder.rest()
    ladder.budget("d", 1000)
    ladder.rest()
    assert files(ladder, "d") == [tested[2]]
    assert {offer.digest for offer in ladder.models["d"]} <= set(tested)


def test_a_pin_has_arrived_once_the_device_reports_it(ladder: Ladder) -> None:
    top = version_of(ladder, "a")
    lower = version_of(ladder, "c")
    ladder.sleep("b")
    pin_job(ladder.fleet)
    assert arrivals(ladder)[0] == Arrival(top, "W8A8", devices=2, arrived=0, offline=1, too_old=0)
    with ladder.fleet.context.store.reading() as session:
        assert activity.delivery(session) == "A pinned version is on its way to 1 device."
    ladder.rest()
    assert arrivals(ladder) == [Arrival(top, "W8A8", 2, 2, 0, 0), Arrival(lower, "W4A4", 1, 1, 0, too_old=1)]


def test_a_pinned_file_outlasts_pruning_and_a_restart_and_replaces_a_lost_one(ladder: Ladder) -> None:
    (tested,) = files(ladder, "a")
    pin_job(ladder.fleet, group="spare")
    ladder.fleet.surroundings["keep"] = Keep(rounds=1, mb=0)
    ladder.fleet.restart()
    for pictures in (50, 60, 70):
        learn(ladder, pictures=pictures)
    retention.remove_old(ladder.fleet.shared)
    fleet_commands.set_group(ladder.fleet.shared, "a", "spare")
    ladder.rest()
    device = ladder.fleet.devices["a"]
    device.say_birth(model_digest=b"", is_pinned=False)
    ladder.fleet.deliver()
    assert [(offer.digest, offer.is_pinned) for offer in device.take(ModelOffer)] == [(tested, True)]
    assert ladder.fleet.shared.blobs.is_intact(tested.hex())


def test_forgetting_a_device_ends_the_pins_that_it_has_taught(ladder: Ladder) -> None:
    taught = version_of(ladder, "a")
    pin_job(ladder.fleet)
    pin_device(ladder.fleet, "a", taught)
    ladder.rest()
    assert fleet_commands.forget(ladder.fleet.shared, "b").ended_pins == 2
    del ladder.fleet.devices["b"]
    ladder.rest()
    assert [version_of(ladder, name) for name in "ac"] == [ladder.released(rung).version for rung in ("W8A8", "W4A4")]
    assert version_of(ladder, "a") > taught
    with ladder.fleet.context.store.reading() as session:
        assert (pins.shared(session)[JOB].is_forgotten, pins.names_with_forgotten_pin(session)) == (True, ["a"])
    with pytest.raises(CommandRefused, match="has learned from a device that was forgotten"):
        pin_job(ladder.fleet, taught)


def test_a_device_whose_pin_has_ended_gets_no_withheld_version(ladder: Ladder) -> None:
    tested = files(ladder, "ac")
    pin_job(ladder.fleet)
    learn(ladder)
    fleet_commands.pause(ladder.fleet.context)
    fleet_commands.forget(ladder.fleet.shared, "b")
    del ladder.fleet.devices["b"]
    ladder.rest()
    ladder.fleet.devices["c"].say_birth()
    pin_device(ladder.fleet, "a", LATEST)
    ladder.rest()
    assert files(ladder, "ac") == tested
    fleet_commands.resume(ladder.fleet.context)
    ladder.rest()
    assert [version_of(ladder, name) for name in "ac"] == [ladder.released(rung).version for rung in ("W8A8", "W4A4")]


def test_nor_does_it_get_a_new_classifier_on_layers_that_the_forgotten_device_has_tuned(open_fleet: Opener) -> None:
    ladder = pinnable_ladder(open_fleet)
    pin_job(ladder.fleet)
    learn_labels(ladder)
    ladder.models["a"].clear()
    fleet_commands.forget(ladder.fleet.shared, "b")
    del ladder.fleet.devices["b"]
    ladder.rest()
    with ladder.fleet.context.store.reading() as session:
        installed = [session.get_one(Model, offer.version) for offer in ladder.models["a"]]
        assert not any(forgotten.is_withheld(session, row) for row in installed)
    assert version_of(ladder, "a") == ladder.released().version


@pytest.mark.parametrize(("version", "why"), [(0, "knows no classes"), (-1, "not known"), (2**70, "not known")])
def test_a_version_that_cannot_be_run_is_refused(ladder: Ladder, version: int, why: str) -> None:
    with pytest.raises(CommandRefused, match=why):
        pin_job(ladder.fleet, version)


def test_no_version_is_released_until_a_large_fleet_has_its_pin(
    ladder: Ladder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(devices, "PER_TURN", 1)
    tested = files(ladder)
    ladder.label("b", cat=range(50))
    pin_job(ladder.fleet)
    with ladder.fleet.context.store.reading() as session:
        assert (pinning.is_spreading(session), len(devices.members(session, Device.pinned_digest != ""))) == (True, 1)
    ladder.fleet.restart()
    ladder.rest()
    assert files(ladder) == tested
    assert "cat" in ladder.released().coverage


def test_a_restore_over_new_labels_says_that_it_changes_nothing(ladder: Ladder) -> None:
    old = version_of(ladder, "a")
    learn(ladder)
    number = fleet_commands.go_back(ladder.fleet.context, old)
    with ladder.fleet.context.store.reading() as session:
        assert rollback.what_was_restored(session, number) is Restored.NOTHING


def test_a_job_that_trains_from_scratch_is_pinned_too(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(FROM_SCRATCH, rounds=2))
    trainers = fleet.connected("a", "b")

    def train() -> list[int]:
        fleet.run()
        for device in trainers:
            device.deliver_update()
        fleet.run()
        return [device.take(ModelOffer)[-1].version for device in trainers]

    assert train() == [1, 1]
    pin_job(fleet)
    pin_device(fleet, "b", LATEST)
    assert train() == [1, 2]
    number = fleet_commands.go_back(fleet.context, 1)
    with fleet.context.store.reading() as session:
        assert rollback.what_was_restored(session, number) is Restored.FILE
