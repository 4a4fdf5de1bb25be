"""The price of a picture follows the account, and predictions between rungs hold on a recorded machine."""

import json
import random
from pathlib import Path

import pytest

from bitfleet.edge.measure.board_check.synthetic import NETWORK
from bitfleet.protocol import networks
from bitfleet.protocol.costs.budget import HOUR_S
from bitfleet.protocol.costs.cost_model import relative_time
from bitfleet.protocol.costs.picture_price import LASTS_S, BookedPrice
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.stored import from_stored
from bitfleet.protocol.wire.messages import Cost, EnergySource, FrameCost
from bitfleet.protocol.wire.spending import Spending

COSTS = (Cost("top", 4.0, 30.0, EnergySource.MODELLED), Cost("low", 1.0, 10.0, EnergySource.MODELLED))
SIDES = {"top": 224, "low": 96}
READINGS = (FrameCost(224, 36.0), FrameCost(96, 18.0))
START_MJ = 3000.0
"""What starting `bitfleet classify` takes."""


class Device:
    def __init__(self, per_day: float = 1000, readings: tuple[FrameCost, ...] = READINGS) -> None:
        self.per_day = per_day
        self.readings = readings
        self.totals = Spending()
        self.price = BookedPrice()
        self.move("top")

    def move(self, rung: str) -> None:
        self.price = self.price.at(rung, SIDES[rung], COSTS, self.readings, self.totals)

    def classify(self, pictures: int, each_mj: float, seconds: float = 60.0) -> None:
        self.totals += Spending(seconds=seconds, pictures=pictures, answers_mj=pictures * each_mj)
        self.price = self.price.after(self.totals, self.per_day)

    def by_hand(self, pictures: int, each_mj: float, seconds: float = 60.0) -> None:
        self.classify(pictures, each_mj + START_MJ / pictures, seconds)

    def planned_mj(self) -> dict[str, float]:
        costs, _ = self.price.applied(COSTS)
        rests_mj = {rung: self.price.rest_mj_at(side, COSTS, self.readings) for rung, side in SIDES.items()}
        return {cost.precision: round(cost.energy_mj + rests_mj[cost.precision]) for cost in costs}


def test_enough_pictures_set_the_price_and_the_starts_of_commands_do_not_depend_on_the_rung() -> None:
    device = Device()
    device.classify(15, 230.0)
    assert device.planned_mj() == {"top": 30, "low": 10}
    device.classify(15, 230.0)
    assert device.planned_mj() == {"top": 230, "low": 230 - 20 - 18}


def test_batches_lower_the_price_of_every_rung() -> None:
    device = Device()
    device.classify(100, 15.0)
    assert device.planned_mj() == {"top": 15, "low": 5}


@pytest.mark.parametrize(
    ("readings", "top_mj", "low_mj"),
    [(READINGS, 66, 28), (READINGS, 50, 20), ((), 66, 29), ((), 3030, 2982)],
    ids=["its own files", "smaller files", "no files", "no files, and starts"],
)
def test_a_move_carries_the_reading_by_its_timings(readings: tuple[FrameCost, ...], top_mj: int, low_mj: int) -> None:
    device = Device(readings=readings)
    device.classify(100, top_mj)
    assert device.planned_mj()["low"] == low_mj
    device.move("low")
    assert round(device.price.mean_mj) == low_mj
    device.move("top")
    assert device.price.mean_mj == pytest.approx(top_mj, rel=0.01)


def test_a_passing_load_is_averaged_and_other_pictures_count_within_minutes() -> None:
    device = Device(per_day=432_000)
    for minute in range(30):
        device.classify(300, 130.0 if minute % 2 else 70.0)
    assert device.planned_mj()["top"] == pytest.approx(100, rel=0.03)
    for each_mj in (1000, 40):
        for _ in range(6):
            device.classify(300, each_mj)
        assert device.planned_mj()["top"] == each_mj


def test_late_pictures_of_the_rung_before_do_not_count_for_the_new_one() -> None:
    device = Device(per_day=432_000)
    device.classify(3000, 66.0)
    device.move("low")
    device.classify(2000, 66.0, seconds=30)
    assert device.planned_mj()["low"] == 28
    device.classify(300, 40.0)
    assert device.planned_mj()["low"] == pytest.approx(40, rel=0.1)


@pytest.mark.parametrize("per_day", [10_000, 1_000_000])
def test_trials_by_hand_leave_the_timing_of_a_busy_device(per_day: int) -> None:
    device = Device(per_day)
    for _ in range(20):
        device.by_hand(20, 100.0, seconds=3 * HOUR_S)
        assert not device.price.mean_mj


@pytest.mark.parametrize("had_program", [False, True])
@pytest.mark.parametrize("per_day", [1000, 1440, 10_000])
def test_a_day_of_commands_is_priced_with_their_starts(per_day: int, had_program: bool) -> None:
    device = Device(per_day)
    if had_program:
        device.classify(5000, 100.0)
    for _ in range(20):
        device.by_hand(1, 100.0)
    assert device.planned_mj()["top"] == START_MJ + 100


def test_a_trial_does_not_replace_the_nightly_batch() -> None:
    device = Device(per_day=12_000)
    for _ in range(3):
        device.classify(12_000, 100.0, seconds=6 * HOUR_S)
        for each_mj in (100.0, 20.0, 2000.0):
            device.by_hand(20, each_mj, seconds=6 * HOUR_S)
            assert device.price.mean_mj == pytest.approx(100, rel=0.05)


@pytest.mark.parametrize("seed", range(40))
def test_the_price_follows_a_program_that_saves_late_and_not_the_commands_beside_it(seed: int) -> None:
    rng = random.Random(seed)
    per_minute = rng.choice([60, 120, 300, 700])
    save_minutes = rng.choice([1, 3, 10])
    each_mj = rng.uniform(60, 150)
    device = Device(per_day=rng.choice([1000, per_minute * 1440]))
    for _ in range(4):
        trial_minutes = rng.sample(range(90), 2)
        for minute in range(90):
            if minute in trial_minutes:
                device.by_hand(rng.choice([1, 5, 20]), each_mj, seconds=0)
            pictures = per_minute * save_minutes if minute % save_minutes == 0 else 0
            device.classify(pictures, each_mj * rng.uniform(0.95, 1.05))
            if minute >= 20:
                assert device.price.mean_mj == pytest.approx(each_mj, rel=0.15)
        each_mj *= rng.choice([0.8, 1.3, 3.0] if each_mj < 200 else [0.3, 0.8])


def test_the_price_of_an_earlier_release_stays() -> None:
    stored = {"rung": "top", "mean_mj": 66.0, "weight": 5000.0, "pictures": 9000.0, "answers_mj": 6e5, "seconds": 1e4}
    device = Device()
    device.price = from_stored(BookedPrice, stored)
    device.totals = Spending(seconds=1e4, pictures=9000, answers_mj=6e5)
    device.by_hand(20, 66.0)
    assert device.planned_mj()["top"] == 66


def test_a_single_trial_expires_and_a_new_account_is_followed() -> None:
    device = Device()
    device.classify(60, 230.0)
    device.classify(0, 0.0, LASTS_S + 1)
    assert device.planned_mj()["top"] == 30
    device.totals = Spending()
    device.classify(0, 0.0)
    device.classify(60, 50.0)
    assert device.planned_mj()["top"] == 50


def test_each_integer_rung_of_the_benchmark_is_predicted_from_the_top_one() -> None:
    record = json.loads((Path(__file__).parents[3] / "docs/results/bench/models.json").read_text())
    kernels = "avx512-vnni" if "avx512_vnni" in record["machine"]["cpu"] else "avx2"
    figures = {each["name"].removesuffix(".time"): each["value"] for each in record["figures"]}
    times_ms = {name: value for name, value in figures.items() if name.startswith("W") and "." not in name}
    predicted_ms = {
        name: times_ms["W8A8"] * relative_time(networks.parse(NETWORK), parse_rung(name), kernels) for name in times_ms
    }
    assert len(times_ms) == 9
    assert predicted_ms == pytest.approx(times_ms, rel=0.25)


def test_a_slow_timing_of_a_costly_rung_does_not_swallow_the_reading() -> None:
    def costs(top_mj: float) -> tuple[Cost, ...]:
        return tuple(
            Cost(rung, 1.0, mj, EnergySource.MODELLED) for rung, mj in [("W8A8", top_mj), ("W4A4", top_mj / 4)]
        )

    readings = (FrameCost(224, 1.0),)
    price = BookedPrice("W4A4", mean_mj=6 + 12, weight=1000, side=224)
    price = price.at("W8A8", 224, costs(24), readings, Spending())
    price = price.at("W4A4", 224, costs(32), readings, Spending())
    assert price.mean_mj == pytest.approx(18, rel=0.1)
