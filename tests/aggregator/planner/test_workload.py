"""A round's steps are divided by the speed of its devices."""

from math import inf

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import ENERGY_MJ, Ladder

from bitfleet.aggregator.planner.team import Capacity, divide_steps
from bitfleet.aggregator.rounds.gate import FAR_LARGER, Size, outliers

SLOW = {rung: 5 * mj for rung, mj in ENERGY_MJ.items()}
"""A scripted device reports the same numbers as its latencies."""


@pytest.mark.parametrize(
    ("steps_s", "expected"),
    [
        pytest.param([7], [30], id="alone"),
        pytest.param([1, 1.4], [30, 30], id="noise"),
        pytest.param([0.01, 0.1], [30, 30], id="a short wait"),
        pytest.param([1, 1, 5], [41, 41, 8], id="five times slower"),
        pytest.param([1, 1, 10], [42, 42, 6], id="the slowest still counts"),
        pytest.param([1e-6, 9, 9, 9, 9], [90, 15, 15, 15, 15], id="the fastest does not take over"),
    ],
)
def test_steps_follow_speed_within_bounds(steps_s: list[float], expected: list[int]) -> None:
    capacities = {str(index): Capacity(step_s, inf) for index, step_s in enumerate(steps_s)}
    assert list(divide_steps(capacities, 30).values()) == expected


def test_more_steps_explain_a_larger_update_but_not_any_size() -> None:
    sizes = {name: Size(1.0, 100, "W8A8", steps=10) for name in "abcde"}
    assert not outliers(sizes | {"fast": Size(3.0, 100, "W8A8", steps=50)}, {})
    assert outliers(sizes | {"fast": Size(3.0, 100, "W8A8", steps=10)}, {}).keys() == {"fast"}
    assert outliers(sizes | {"fast": Size(99.0, 100, "W8A8", steps=50)}, {}) == {"fast": FAR_LARGER}


def steps_of(ladder: Ladder, name: str) -> list[int]:
    return [offer.most_steps for offer in ladder.trainings(name)]


def fleet_of(open_fleet: Opener, names: str, **job) -> Ladder:
    return Ladder.of(open_fleet, {"W8A8": (80, 90)}, names, training_passes=2880, batch=8, epochs=16, **job)


@pytest.mark.scenario
@pytest.mark.parametrize(("merge", "expected"), [("mean", [41, 41, 8]), ("median", [30, 30, 30])])
def test_the_first_round_is_divided_by_latency(open_fleet: Opener, merge: str, expected: list[int]) -> None:
    ladder = fleet_of(open_fleet, "ab", merge=merge, min_devices=3)
    ladder.join("c", energy_mj=SLOW)
    ladder.until_training()
    assert [steps_of(ladder, name)[0] for name in "abc"] == expected


@pytest.mark.scenario
@pytest.mark.parametrize("birth", [{"training_budget_j_per_day": 2000}, {"pictures": {"ant": range(9)}}])
def test_a_fast_device_gets_no_more_than_its_energy_and_pictures_allow(open_fleet: Opener, birth: dict) -> None:
    ladder = fleet_of(open_fleet, "")
    ladder.join("fast", **birth)
    ladder.join("slow", energy_mj=SLOW)
    ladder.until_training()
    assert steps_of(ladder, "fast") == steps_of(ladder, "slow") == [45]


@pytest.mark.scenario
def test_a_device_gets_fewer_steps_while_it_is_hot(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet, "ab")

    def report_time(name: str, offer) -> float:
        is_hot = name == "b" and len(ladder.trainings("b")) == 2
        ladder.reported["train_s"] = offer.most_steps * (2.0 if is_hot else 1.0)
        return 0.5

    ladder.loss_of = report_time
    ladder.rest()
    assert steps_of(ladder, "a") == [45, 45, 60, 45]
    assert steps_of(ladder, "b") == [45, 45, 30, 45]
