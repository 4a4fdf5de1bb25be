"""The learning rate decays until the last round or, in an endless job, according to progress."""

from dataclasses import replace

import pytest
from support.fleets.fleet import JOB, Opener

from bitfleet.aggregator.merge.optimizers import FALL, LEAST_RATE, rate_by_progress, rate_of_known_length


def test_it_decays_to_almost_zero_over_a_known_number_of_rounds() -> None:
    shares = [rate_of_known_length(number, 16) for number in range(1, 17)]
    assert shares[0] == 1
    assert shares == sorted(shares, reverse=True)
    assert LEAST_RATE < shares[-1] < 0.05


def test_while_the_loss_falls_fast_the_rate_stays() -> None:
    assert rate_by_progress(1.0, [1.0 * 0.9**number for number in range(6)], 10) == 1.0
    assert rate_by_progress(0.5, [], 10) == 0.5


def test_before_anything_is_learned_the_rate_stays() -> None:
    assert rate_by_progress(1.0, [2.3] * 6, 10) == 1.0


@pytest.mark.parametrize("losses", [[1.0] * 6, [1.0 * 0.97**number for number in range(6)], [1, 1, 1, 1.5, 1.5, 1.5]])
def test_once_the_loss_falls_slowly_the_rate_decays_to_a_floor(losses: list[float]) -> None:
    share = rate_by_progress(1.0, losses, 10)
    assert share == FALL
    for _ in range(100):
        share = rate_by_progress(share, losses, 10)
    assert share == LEAST_RATE


@pytest.mark.scenario
def test_an_endless_fleet_lowers_the_rate_based_on_the_reported_loss(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=0, learning_rate_schedule="settle", calibrate_every=2))
    (device,) = fleet.connected("a")
    rates = []
    for _ in range(12):
        fleet.run()
        offer = device.offer()
        if offer.epochs:
            rates.append(offer.learning_rate / JOB.learning_rate)
        device.upload(offer, device.train(offer), loss=0.5)
    assert rates == pytest.approx([1, 1, 1, 1, 1, 1, FALL, FALL**2])


def test_a_manual_rate_conflicts_with_a_schedule() -> None:
    with pytest.raises(ValueError, match="job learning_rate_schedule = 'settle': expected decay"):
        replace(JOB, learning_rate_schedule="settle", learning_rate_decay=0.9)
