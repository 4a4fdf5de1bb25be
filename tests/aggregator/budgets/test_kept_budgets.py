"""What the aggregator plans, advises and shows for agents that keep their budgets."""

from typing import Any

import pytest
from support.fleets.fleet import TOPICS, Opener
from support.fleets.ladder_fleet import Ladder

from aggregator.allocation import allowance
from aggregator.api import device_changes
from aggregator.api.bulk_schemas import ChangeAnswer, SetBudget
from protocol.wire.messages import Telemetry
from protocol.wire.spending import BudgetUse
from protocol.wire.tasks import KEEPS_BUDGET

RIGHT = {"W8A8": (90, 90), "W4A4": (86, 86), "W1A4": (50, 50)}
CAMERA = {"camera": "http://a.local/", "frame_mj": 60.0, "inferences_per_day": 20_000}


@pytest.fixture
def ladder(open_fleet: Opener) -> Ladder:
    """A PC whose 1,000 answers take 100 J at W8A8, and 40 J at W4A4."""
    made = Ladder.of(open_fleet, dict(RIGHT), "a", training_share=0.0)
    announce(made, codecs=(*made.fleet.device("a").info.codecs, KEEPS_BUDGET))
    made.rest()
    return made


def announce(ladder: Ladder, **birth: Any) -> None:
    ladder.fleet.devices["a"].say_birth(**birth)


def set_budget(ladder: Ladder, typed: float | str) -> ChangeAnswer:
    return device_changes.apply(ladder.fleet.shared, ["a"], SetBudget(action="set_budget", joules_per_day=typed))


def report(ladder: Ladder, used_j: float = 0.0, waiting_j: float = 0.0, **more: Any) -> None:
    use = BudgetUse(str(allowance.budget_of(ladder.fleet.device("a"))), used_j, 3600.0, waiting_j)
    telemetry = Telemetry("idle", "", 0.0, 0, 0, 0, 0.0, budget_use=use, **more)
    ladder.fleet.devices["a"].send(TOPICS.device("a", "tele"), telemetry)


def test_the_smallest_budget_covers_waiting_even_if_a_rung_fits_the_answers(ladder: Ladder) -> None:
    (warning,) = set_budget(ladder, 60).warnings
    assert warning.endswith("Waiting is predicted to take 800 J/day. The smallest budget that works is 1050 J/day.")
    assert ladder.fleet.device("a").reason.endswith("the smallest budget that works is 1050 J/day")
    assert not set_budget(ladder, 1050).warnings
    report(ladder, waiting_j=360)
    (warning,) = set_budget(ladder, 499).warnings
    assert warning.endswith("Waiting takes 360 J/day. The smallest budget that works is 500 J/day.")
    assert not set_budget(ladder, 500).warnings
    assert set_budget(ladder, "240.1Wh").warnings[0].endswith("241 Wh a day.")


def test_measured_waiting_lowers_the_rung_and_its_noise_does_not_raise_it_again(ladder: Ladder) -> None:
    set_budget(ladder, 600)
    assert allowance.left_j(ladder.fleet.device("a")) == 500
    for waiting_j in (480, 520, 470, 530, 0, 480):
        report(ladder, waiting_j=waiting_j)
        ladder.rest()
    precisions = [offer.precision for offer in ladder.models["a"]]
    assert set(precisions[precisions.index("W4A4") :]) == {"W4A4"}
    assert allowance.left_j(ladder.fleet.device("a")) == 600 - 520 - 40
    report(ladder, waiting_j=400)
    assert ladder.fleet.device("a").precision == "W8A8"


def test_a_camera_needs_one_look_a_minute_and_pays_for_its_frames(ladder: Ladder) -> None:
    announce(ladder, **CAMERA)
    assert set_budget(ladder, 0).effects[0].needs_j_per_day == pytest.approx((2000 + 144) / 0.8)
    report(ladder, waiting_j=1000)
    ladder.rest()
    answer = set_budget(ladder, 2000)
    assert not answer.warnings
    assert answer.effects[0].pictures_per_day == 9500
    set_budget(ladder, 4000)
    assert ladder.fleet.device("a").precision == "W4A4", "without its frames, W8A8 would fit"
