"""Calibration rounds between training rounds, and the first round, which waits for devices to join."""

from dataclasses import replace

import pytest
from support.fleets.fleet import JOB, Opener

from bitfleet.aggregator.members import joining
from bitfleet.aggregator.roles import PRINTED_BY_SERVE
from bitfleet.aggregator.storage.tables import BaseStep, Export, Round
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.messages import Offer

ENDLESS = replace(JOB, rounds=0, calibrate_every=2, downlink="delta:eden:2")


@pytest.mark.parametrize(
    ("rounds", "every", "calibrations"), [(4, 2, [3, 6]), (5, 2, [3, 6, 8]), (3, 5, [4]), (2, 1, [2, 4])]
)
def test_calibration_runs_after_the_given_number_of_rounds_and_at_the_end(
    rounds: int, every: int, calibrations: list[int]
) -> None:
    job = replace(JOB, rounds=rounds, calibrate_every=every)
    numbers = range(1, job.last_round + 1)
    assert [number for number in numbers if job.calibrates(number)] == calibrations
    assert job.trained_by(job.last_round) == rounds or job.last_round - len(calibrations) == rounds


def test_a_device_calibrates_its_own_precision_between_rounds_and_all_at_the_end() -> None:
    job = replace(JOB, rounds=4, calibrate_every=2, precisions=(Precision(8, 8), Precision(1, 8)))
    trained = {"W8A8", "W1A8"}
    assert job.precisions_for(3, Precision(1, 8), trained) == (Precision(1, 8),)
    assert job.precisions_for(6, Precision(1, 8), trained) == job.precisions


@pytest.mark.smoke
def test_devices_run_versions_that_were_measured(open_fleet: Opener) -> None:
    fleet = open_fleet(ENDLESS)
    (device,) = fleet.connected("a")
    epochs = []
    for _ in range(6):
        fleet.run()
        offer = device.offer()
        epochs.append(offer.epochs)
        device.upload(offer, device.train(offer))
    fleet.run()
    assert epochs == [1, 1, 0, 1, 1, 0]
    assert [row.version for row in fleet.rows(Export)] == [1, 3, 6]  # the first, so that devices have something to run


@pytest.mark.scenario
def test_training_continues_from_a_calibration_without_another_download(open_fleet: Opener) -> None:
    fleet = open_fleet(ENDLESS)
    devices = fleet.connected("a", "b")
    offers = []
    for _ in range(4):
        fleet.run()
        for device in devices:
            offer = device.offer()
            device.upload(offer, device.train(offer))
        offers.append(offer)
    measured, trained = offers[2:]
    assert trained.base == measured.base
    assert (measured.broadcast, trained.broadcast) == (True, False)
    assert [step.round for step in fleet.rows(BaseStep)] == [1, 2, 3]


@pytest.mark.scenario
def test_the_optimizer_remembers_across_a_calibration(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(ENDLESS, optimizer="fedavgm:0.9"))
    fleet.connected("a")
    for _ in range(3):
        fleet.complete()
    trained, measured = fleet.rows(Round)[1:3]
    assert measured.memory == trained.memory != ""


@pytest.mark.parametrize("other", [{"rates": "fedaq:0.1"}, {"buffer": 2, "max_staleness": 1}])
def test_settings_that_compare_consecutive_versions_conflict_with_it(other: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="job calibrate_every = 2: expected 0 with"):
        replace(ENDLESS, **other)


def test_the_first_round_begins_once_nobody_has_joined_for_a_while(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, gather_s=20.0, rounds=0))
    joining.create_token(fleet.shared, uses=1, ttl_s=3600)
    (first,) = fleet.connected("a")
    fleet.clock.pass_(15)
    (second,) = fleet.connected("b")
    fleet.clock.pass_(15)
    fleet.run()
    assert fleet.state() == "none"
    fleet.clock.pass_(6)
    fleet.run()
    assert [len(device.take(Offer)) for device in (first, second)] == [1, 1]
    fleet.complete()
    fleet.connected("c")
    fleet.run()
    assert fleet.state() == "collecting", "later rounds wait for nobody"


def test_the_first_round_waits_only_while_a_device_is_expected(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, gather_s=20.0, rounds=0))
    joining.create_token(fleet.shared, uses=1, ttl_s=3600, note=PRINTED_BY_SERVE)
    joining.create_token(fleet.shared, uses=1, ttl_s=1)
    first, second = fleet.join("a", "b")
    first.connect()
    fleet.clock.pass_(2)
    fleet.run()
    assert fleet.state() == "none"
    second.connect()
    fleet.run()
    assert fleet.state() == "collecting"
