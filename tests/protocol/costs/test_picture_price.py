"""The price of a picture follows the account, and predictions between rungs hold on a recorded machine."""

import json
from pathlib import Path

import pytest

from edge.board_check.synthetic import NETWORK
from protocol import networks
from protocol.costs._picture_price import LASTS_S, BookedPrice
from protocol.costs.speed import relative_time
from protocol.model.rungs import parse_rung
from protocol.wire.messages import Cost, EnergySource
from protocol.wire.spending import Spending

COSTS = (Cost("top", 4.0, 30.0, EnergySource.MODELLED), Cost("low", 1.0, 10.0, EnergySource.MODELLED))


class Device:
    def __init__(self) -> None:
        self.totals = Spending()
        self.price = BookedPrice().at("top", COSTS, self.totals)

    def classify(self, pictures: int, each_mj: float, seconds: float = 60.0) -> None:
        self.totals += Spending(seconds=seconds, pictures=pictures, answers_mj=pictures * each_mj)
        self.price = self.price.after(self.totals)

    def planned_mj(self) -> dict[str, float]:
        costs, rest_mj = self.price.applied(COSTS)
        return {cost.precision: round(cost.energy_mj + rest_mj) for cost in costs}


def test_enough_pictures_set_the_price_and_only_the_network_depends_on_the_rung() -> None:
    device = Device()
    device.classify(15, 230.0)
    assert device.planned_mj() == {"top": 30, "low": 10}
    device.classify(15, 230.0)
    assert device.planned_mj() == {"top": 230, "low": 210}


def test_batches_lower_the_price_of_every_rung() -> None:
    device = Device()
    device.classify(100, 15.0)
    assert device.planned_mj() == {"top": 15, "low": 5}


def test_a_passing_load_is_averaged_and_other_pictures_count_immediately() -> None:
    device = Device()
    for minute in range(30):
        device.classify(60, 130.0 if minute % 2 else 70.0)
    assert device.planned_mj()["top"] == pytest.approx(100, rel=0.03)
    device.classify(60, 1000.0)
    assert device.planned_mj()["top"] == 1000
    device.classify(60, 40.0)
    assert device.planned_mj()["top"] == 40


def test_late_pictures_of_the_rung_before_do_not_count_for_the_new_one() -> None:
    device = Device()
    device.classify(60, 35.0)
    device.price = device.price.at("low", COSTS, device.totals)
    device.classify(60, 35.0)
    device.classify(60, 15.0)
    assert device.planned_mj() == {"top": 35, "low": 15}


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
