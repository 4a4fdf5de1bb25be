"""One budget covers answers, labels and training, in that order."""

from dataclasses import replace

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import ENERGY_MJ, LADDER, Ladder
from support.fleets.month import BOARD, OWNERS, RIGHT, Month
from support.fleets.shared_starts import built_once

from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.api.queries.devices import device_detail
from bitfleet.aggregator.api.queries.state_folder import limit_warnings
from bitfleet.aggregator.api.views.changes import ChangeAnswer, SetBudget
from bitfleet.aggregator.config import ConfigError, load
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.planner.bits import choice
from bitfleet.aggregator.planner.rungs import advice
from bitfleet.aggregator.planner.rungs.ladder import expected_accuracies
from bitfleet.aggregator.planner.rungs.options import Common, Member, options_of
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.storage.tables import Energy, Model, Round
from bitfleet.protocol.costs.limits import Limits
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.networks import resnet18_layout


def set_budget(ladder: Ladder, name: str, typed: float | str | None) -> ChangeAnswer:
    return device_changes.apply(ladder.fleet.shared, [name], SetBudget(action="set_budget", joules_per_day=typed))


@pytest.fixture
@built_once
def zero(open_fleet: Opener) -> Ladder:
    """A fleet of one board that idles at 14.4 Wh a day."""
    made = Ladder.of(open_fleet, RIGHT, "", training_share=0.0)
    made.join("a", processor=BOARD, budget="mains")
    made.rest()
    return made


@pytest.mark.smoke
def test_watt_hours_include_idle_power_and_reach_the_device(zero: Ladder) -> None:
    """BF-210."""
    answer = set_budget(zero, "a", "144.2Wh for 10 days")
    assert "That is for 1,000 pictures a day. The battery lasts about 10 days" in answer.summary[0]
    assert not answer.warnings
    zero.rest()
    assert zero.models["a"][-1].budget == "144.2 Wh for 10 days"
    with zero.fleet.context.store.reading() as session:
        view = device_detail(session, zero.fleet.shared, "a")
    assert (view.budget, view.limit_j_per_day) == ("144.2 Wh for 10 days", pytest.approx(0.05 * 14.42 * 3600))
    set_budget(zero, "a", None)
    zero.rest()
    assert zero.models["a"][-1].budget == ""


@pytest.mark.scenario
@pytest.mark.parametrize(("stated", "limit_j"), [("20 Wh a day", 5.6 * 3600), ("7 bananas", 60), ("", 60)])
def test_a_device_states_its_budget_as_text_or_else_in_joules(zero: Ladder, stated: str, limit_j: float) -> None:
    """BF-210."""
    zero.fleet.devices["a"].say_birth(budget=stated, budget_j_per_day=60.0)
    assert zero.fleet.device("a").choice.limits["budget"] == pytest.approx(limit_j)


@pytest.mark.scenario
def test_a_low_charge_lowers_the_budget(zero: Ladder) -> None:
    """BF-221."""
    zero.fleet.devices["a"].say_birth(budget="200 J a day", budget_share=0.25)
    assert zero.fleet.device("a").choice.limits["budget"] == 50
    assert advice.clauses(zero.fleet.device("a")) == ["While its battery is low, it may spend only 25% of its budget."]


@pytest.mark.scenario
def test_a_budget_below_idle_says_that_only_sleep_helps(zero: Ladder) -> None:
    answer = set_budget(zero, "a", "88Wh for 30 days")
    assert "The battery lasts about 6.1 days" in answer.summary[0]
    (warning,) = answer.warnings
    assert warning.startswith("Idle power alone exceeds the budget of a, with about 14.4 Wh a day")
    with pytest.raises(CommandRefused, match="expected joules a day"):
        device_changes.set_training_budget(zero.fleet.shared, "a", "5Wh")


@pytest.mark.scenario
def test_the_idle_power_that_an_owner_states_is_planned_with(zero: Ladder) -> None:
    """BF-223."""
    zero.fleet.devices["a"].say_birth(idle_w=0.25)
    assert not set_budget(zero, "a", "8Wh").warnings
    assert zero.fleet.device("a").choice.limits["budget"] == 2 * 3600


@pytest.mark.scenario
def test_export_warns_until_the_rung_that_fits_is_ready(zero: Ladder) -> None:
    set_budget(zero, "a", 60)
    with zero.fleet.context.store.reading() as session:
        assert limit_warnings(session)["a"].startswith("its file does not fit yet: W4A4@8 fits its limits")
    zero.rest()
    with zero.fleet.context.store.reading() as session:
        assert not limit_warnings(session)


@pytest.mark.scenario
def test_a_small_budget_learns_labels_and_a_mains_device_trains_for_it(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT, "")
    ladder.join("a", budget_j_per_day=50.0)
    ladder.rest()
    ladder.label("a", cat=range(20))
    ladder.rest()
    assert "cat" in ladder.released("W4A4").coverage
    assert not ladder.trainings()
    assert "a round would take a about" in str(ladder.waits(Why.NO_TRAINER))
    ladder.join("b")
    ladder.rest()
    assert (ladder.runs("a"), ladder.rung("W4A4").trained, ladder.trainings("a")) == ("W4A4", True, [])


@pytest.mark.scenario
def test_no_day_exceeds_a_budget_and_counted_pictures_choose_the_rung(open_fleet: Opener) -> None:
    owners = {name: OWNERS[name] for name in ("shed", "door")}
    month = Month.begin(open_fleet, owners)
    for _ in range(2):
        month.pass_day(labels=30)
    assert month.runs("door") == "W4A4"
    assert any(day["shed"].training_mj for day in month.days)
    assert max(share for name in owners for share in month.shares(name)) <= 1.1


@pytest.mark.scenario
def test_a_rung_that_saves_nothing_is_not_made(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT, "")
    ladder.join("a", energy_mj={"W8A8": 100.0, "W4A4": 40.0})
    ladder.budget("a", 1)
    ladder.rest()
    assert {row.rung for row in ladder.fleet.rows(Model)} == {"W8A8", "W4A4"}
    assert "as long as a rung with more bits" in ladder.fleet.device("a").choice.alternative("W1A4").objection


def test_an_unmeasured_rung_is_too_slow_if_a_smaller_one_was() -> None:
    rungs = tuple(map(parse_rung, ("W8A8", "W8A8@160", "W8A8@96")))
    common = Common(resnet18_layout(width=0.125, input_shape=(3, 224, 224), classes=4), expected_accuracies(rungs, {}))
    member = Member("a", rungs, 1000, Limits(latency_ms=3.0), latency_ms={"W8A8@96": 4.0})
    assert [member.limits.broken(each.needs) for each in options_of(common, member)] == [("latency",)] * 3


def test_a_precision_that_no_agent_runs_is_rejected(tmp_path) -> None:
    def job(*precisions: str):
        return load(environment={}, overrides={"state_dir": tmp_path, "job": {"precisions": list(precisions)}}).job

    assert len(job(*(f"W{bits}A8" for bits in range(8, 0, -1))).precisions) == 8
    with pytest.raises(ConfigError, match="no agent runs W8A4"):
        job("W8A8", "W8A4@96")


@pytest.mark.scenario
def test_a_device_that_cannot_afford_one_bit_sends_half_a_bit_and_is_merged(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT, "a", downlink="delta:eden:2", medium="lte", min_devices=2)
    ladder.join("b", energy_mj=dict.fromkeys(ENERGY_MJ, 1e-9))
    ladder.reported = {"energy_mj": 0.0}
    job = ladder.fleet.job
    round_j = (job.link.down_mj(job.network.parameters) + 0.75 * job.link.up_mj(job.network.parameters // 8)) / 1000
    while not ladder.rung("W8A8").trained:
        spent_j = sum(row.energy_mj for row in ladder.fleet.rows(Energy) if row.device == "b") / 1000
        device_changes.set_training_budget(ladder.fleet.shared, "b", spent_j + round_j)
        ladder.fleet.clock.pass_(60)
        ladder.step()
    assert {offer.recipe for offer in ladder.trainings("a")} == {"eden:1"}
    assert [offer.recipe for offer in ladder.trainings("b")] == ["eden:0.5"] * 4
    assert {row.coding["down"] for row in ladder.fleet.rows(Round) if row.coding} == {"delta:eden:1"}


@pytest.mark.parametrize(
    ("left_j", "bits"), [(1000, (1, 2)), (442, (1, 1)), (434, (0.5, 1)), (400, (1, 2)), (115, (0.5, 1))]
)
def test_bits_fall_only_if_that_pays_for_a_round(left_j: float, bits: tuple[float, float]) -> None:
    job = replace(LADDER, downlink="delta:eden:2")
    cost = choice.RoundCost(training_j=100, reserve_j=12, up_j=5, down_j=3)
    assert choice.best(job, cost, left_j, rounds_left=4) == bits
