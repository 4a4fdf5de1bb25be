"""A round that loses accuracy is rolled back, and an operator can roll back to any version."""

from dataclasses import replace

import numpy as np
import pytest
from sqlalchemy import update
from support.fleets.fleet import JOB, Fleet, Opener

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.context import HoldOut, noise
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.storage.tables import Export, Model, Round
from bitfleet.protocol import networks
from bitfleet.protocol.wire.messages import ModelOffer


def rated(open_fleet: Opener, gate_points: float) -> Fleet:
    """A fleet that has committed version 1, which is rated as perfect."""
    pictures = noise(networks.parse(JOB.architecture)).pictures_NCHW
    labels = np.arange(len(pictures)) % 10
    fleet = open_fleet(replace(JOB, rounds=3, gate_points=gate_points), hold_out=HoldOut(pictures, labels))
    fleet.connected("a")
    fleet.complete()
    with fleet.context.store.transaction() as session:
        session.execute(update(Export).values(accuracy=1.0))
    return fleet


@pytest.mark.smoke
def test_a_round_that_loses_too_much_accuracy_is_rolled_back_with_the_reason(open_fleet: Opener) -> None:
    fleet = rated(open_fleet, gate_points=5.0)
    fleet.complete()
    second = fleet.rows(Round)[1]
    assert fleet.states(2)[-1] == "rolled-back"
    assert second.note.startswith("rolled back: W8A8 falls from 100.00% to ")
    assert second.candidate in fleet.shared.blobs
    assert fleet.version() == 1
    fleet.run()
    assert len(fleet.rows(Round)) == 2, "it rests first"
    fleet.clock.pass_(fleet.context.job.extension_s + 1)
    fleet.run()
    assert fleet.rows(Round)[2].base_version == 1


@pytest.mark.parametrize("gate_points", [0.0, 100.0])
def test_a_round_within_the_limit_is_committed(open_fleet: Opener, gate_points: float) -> None:
    fleet = rated(open_fleet, gate_points)
    fleet.complete()
    assert fleet.version() == 2


def test_an_operator_rolls_back_and_the_fleet_follows(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=3))
    (device,) = fleet.connected("a")
    fleet.complete()
    fleet.complete()
    fleet_commands.pause(fleet.context)
    fleet.run()
    assert fleet.state() == "collecting"
    device.inbox.clear()
    assert fleet_commands.go_back(fleet.context, 1) == 4, "the running round is aborted for it"
    assert fleet.states(3)[-1] == "aborted"
    fleet.deliver()
    (offer,) = device.take(ModelOffer)
    models = {model.version: model.digest for model in fleet.rows(Model)}
    assert (models[4], offer.version) == (models[1], 4)
    assert models[2] != models[1], "and what came between is still there"


def test_a_rollback_to_an_unknown_version_fails(fleet: Fleet) -> None:
    with pytest.raises(CommandRefused, match="version 9 is not known"):
        fleet_commands.go_back(fleet.context, 9)


# --- the devices' word ---


def voting(open_fleet: Opener, honest: float, liars: float) -> Fleet:
    """The updates for version 1 reported 80 %. In the next round, two of five devices lie."""
    fleet = open_fleet(replace(JOB, rounds=0, gate="devices", gate_points=5.0))
    devices = fleet.connected(*"abcde")
    for told in ([0.8] * 5, [honest] * 3 + [liars] * 2):
        fleet.run()
        for device, accuracy in zip(devices, told, strict=True):
            offer = device.offer()
            device.upload(offer, device.train(offer), accuracy=accuracy)
    fleet.run()
    return fleet


@pytest.mark.scenario
def test_a_version_on_which_most_devices_do_worse_is_rolled_back(open_fleet: Opener) -> None:
    fleet = voting(open_fleet, honest=0.7, liars=1.0)
    models = {model.version: model.digest for model in fleet.rows(Model)}
    assert (sorted(models), models[3]) == ([0, 1, 3], models[0])
    assert fleet.states(2)[-1] == "aborted"
    why = "5 devices lost 10.0 points with version 1, by their median, limit 5"
    assert [row.note for row in fleet.rows(Round)[1:3]] == [why, f"back to version 0: {why}"]
    assert fleet.rows(Round)[3].base_version == 3, "and it goes on from there"


@pytest.mark.scenario
def test_a_minority_causes_no_rollback(open_fleet: Opener) -> None:
    fleet = voting(open_fleet, honest=0.79, liars=0.0)
    assert fleet.version() == 2


@pytest.mark.scenario
def test_devices_vote_across_a_calibration(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=0, gate="devices", gate_points=5.0, calibrate_every=1))
    devices = fleet.connected(*"abc")
    for accuracy in (0.8, 0.1, 0.6):
        fleet.run()
        for device in devices:
            offer = device.offer()
            device.upload(offer, device.train(offer), accuracy=accuracy)
    fleet.run()
    assert fleet.rows(Round)[3].note.startswith("back to version 0: 3 devices lost 20.0 points with version 2")
