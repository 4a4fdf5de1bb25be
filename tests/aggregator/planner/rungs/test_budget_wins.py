"""A device runs the most accurate useful rung that fits, and the budgets that it is advised work."""

import random
from itertools import groupby
from math import inf
from threading import Event

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import ENERGY_MJ, Ladder
from support.fleets.shared_starts import built_once

from bitfleet.aggregator import health
from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.api.queries.progress import progress_view
from bitfleet.aggregator.api.views.changes import ChangeAnswer, SetBudget
from bitfleet.aggregator.health import Kind, Problem
from bitfleet.aggregator.models.calibrating import quantize
from bitfleet.aggregator.planner.rungs import advice
from bitfleet.aggregator.scheduler.ladder.requests import request_rung
from bitfleet.protocol.wire.messages import Cost, EnergySource

pytestmark = pytest.mark.scenario

GUESSING = 50
WAITING_J = 100.0


def open_ladder(open_fleet: Opener, percents: tuple[int, ...], *, is_older: bool = False, **birth) -> Ladder:
    """Nothing is fine-tuned. An older agent does not keep its budget, so that only its inferences count."""
    right = {rung: (percent,) for rung, percent in zip(ENERGY_MJ, percents, strict=True)}
    ladder = Ladder.of(open_fleet, right, "", training_share=0.0)
    if is_older:
        ladder.join("a", **birth)
    else:
        ladder.join_on_budget("a", 1e6, waiting_j=WAITING_J, **birth)
    ladder.rest()
    return ladder


def make_rungs(ladder: Ladder) -> Ladder:
    for rung in ENERGY_MJ:
        request_rung(ladder.fleet.context, rung)
    ladder.rest()
    return ladder


@pytest.fixture
@built_once
def ladder(open_fleet: Opener) -> Ladder:
    return make_rungs(open_ladder(open_fleet, (96, 92, 70)))


def set_budget(ladder: Ladder, j_per_day: float) -> ChangeAnswer:
    return device_changes.apply(ladder.fleet.shared, ["a"], SetBudget(action="set_budget", joules_per_day=j_per_day))


def report_costs(ladder: Ladder, energy_mj: dict[str, float], **birth) -> None:
    costs = tuple(Cost(rung, mj, mj, EnergySource.MEASURED) for rung, mj in energy_mj.items())
    ladder.fleet.devices["a"].say_birth(costs=costs, **birth)


def chosen(ladder: Ladder) -> str:
    return ladder.fleet.device("a").precision


def alarms(ladder: Ladder) -> list[Problem]:
    with ladder.fleet.context.store.reading() as session:
        return [each for each in health.current(session, ladder.fleet.shared) if each.needs_attention]


@pytest.mark.parametrize("seed", range(8))
def test_properties_of_random_ladders_costs_and_budgets(open_fleet: Opener, seed: int) -> None:
    rng = random.Random(seed)
    percents = (rng.choice([73, 96]), *rng.sample([GUESSING - 4, GUESSING, 62, 72, 88], 2))  # any lead is clear
    is_older = seed % 4 == 3
    ladder = make_rungs(open_ladder(open_fleet, percents, is_older=is_older))
    useful = {rung: percent for rung, percent in zip(ENERGY_MJ, percents, strict=True) if percent > GUESSING}
    for _ in range(4):
        energy_mj = {rung: mj * rng.uniform(0.4, 2) for rung, mj in ENERGY_MJ.items()}
        inferences = rng.randrange(500, 90_000)
        report_costs(ladder, energy_mj, inferences_per_day=inferences)
        needs_j = {rung: (0 if is_older else WAITING_J) + mj * inferences / 1000 for rung, mj in energy_mj.items()}
        budgets_j = [0, 10, *(need_j + step_j for need_j in needs_j.values() for step_j in (-0.01, 0.01))]
        last_budget_j = inf
        advised = set()
        for budget_j in rng.sample(budgets_j, len(budgets_j)):
            before = chosen(ladder)
            set_budget(ladder, budget_j)
            fitting = [rung for rung in useful if needs_j[rung] <= budget_j]
            if needs_j[chosen(ladder)] <= budget_j:
                assert chosen(ladder) == max(fitting, key=useful.get)
            else:
                assert min(needs_j[rung] for rung in useful) > 0.9 * needs_j[chosen(ladder)]
            assert ladder.fleet.device("a").choice.feasible == (chosen(ladder) in fitting)
            assert budget_j < last_budget_j or useful[chosen(ladder)] >= useful[before]
            last_budget_j = budget_j
            advised.add(advice.smallest(ladder.fleet.device("a")))
        assert is_older or len(advised) == 1
        advised_j = float(set_budget(ladder, 0).effects[0].smallest_budget.split()[0])
        assert not set_budget(ladder, advised_j).effects[0].smallest_budget
        assert needs_j[chosen(ladder)] <= advised_j


def test_a_large_loss_is_a_warning_that_names_the_budget_which_avoids_it(ladder: Ladder) -> None:
    report_costs(ladder, ENERGY_MJ, inferences_per_day=100_000)
    loss = "is 26 points below the best rung; a budget of 5130 J/day avoids that"
    assert set_budget(ladder, 3000).warnings == [f"This budget costs a much accuracy: W1A4@8 {loss}."]
    ladder.rest()
    (problem,) = alarms(ladder)
    assert (ladder.runs("a"), problem.kind) == ("W1A4", Kind.LOW_ACCURACY)
    assert problem.summary.endswith(f"W1A4@8 {loss}")
    assert advice.clauses(ladder.fleet.device("a")) == [f"W1A4 {loss}."]
    assert not set_budget(ladder, 5130).warnings
    assert not alarms(ladder)


def test_advice_for_a_rung_that_is_not_made_holds_although_the_prediction_was_low(open_fleet: Opener) -> None:
    """The tiny network gains nothing from fewer bits, so W4A4 is predicted from the mean of the other two."""
    ladder = open_ladder(open_fleet, (96, 92, 70), energy_mj={"W8A8": 100.0, "W1A4": 4.0}, inferences_per_day=100_000)
    predicted_mj = ladder.fleet.device("a").choice.alternative("W4A4").energy_mj
    (advised,) = {set_budget(ladder, tried_j).effects[0].smallest_budget for tried_j in (0, 400)}
    assert advised.endswith("(predicted, with a margin)")
    assert not set_budget(ladder, WAITING_J + 101 * predicted_mj).warnings, "its rung is being prepared"
    set_budget(ladder, float(advised.split()[0]))
    report_costs(ladder, {"W8A8": 100.0, "W4A4": 1.5 * predicted_mj})
    ladder.rest()
    assert ladder.runs("a") == "W4A4"
    assert not alarms(ladder)


def test_the_status_says_which_rung_is_being_made_and_how_far_that_is(open_fleet: Opener, monkeypatch) -> None:
    def halfway(task, report):
        report(1, 2)
        is_halfway.set()
        may_finish.wait()
        return quantize(task, report)

    ladder = open_ladder(open_fleet, (96, 92, 70))
    is_halfway = Event()
    may_finish = Event()
    monkeypatch.setattr("bitfleet.aggregator.models.calibrating.quantize", halfway)
    set_budget(ladder, WAITING_J + 60)
    ladder.fleet.run()
    assert is_halfway.wait(60)
    request_rung(ladder.fleet.context, "W1A4")
    ladder.fleet.run()
    with ladder.fleet.context.store.reading() as session:
        beside_round = progress_view(session, ladder.fleet.context).waits
    said = *beside_round, ladder.activity("W1A4").text
    may_finish.set()
    ladder.rest()
    assert said == ("The network is being quantized at W4A4@8: 50% done.", "W1A4@8 waits for its turn.")


def test_if_nothing_fits_the_forecast_names_the_rung_that_comes(open_fleet: Opener) -> None:
    ladder = open_ladder(open_fleet, (96, 92, 70))
    assert "W1A4@8 comes closer" in set_budget(ladder, 50).summary[0]
    ladder.rest()
    assert ladder.runs("a") == "W1A4"


def test_a_rung_below_one_that_guesses_is_tried_too(open_fleet: Opener) -> None:
    ladder = open_ladder(open_fleet, (96, GUESSING, 70))
    set_budget(ladder, WAITING_J + 60)
    ladder.rest()
    assert ladder.runs("a") == "W1A4"


def test_a_device_follows_a_workload_that_doubles_and_halves(ladder: Ladder) -> None:
    set_budget(ladder, 1500)
    for inferences, rung in [(10_000, "W8A8"), (20_000, "W4A4"), (40_000, "W1A4"), (20_000, "W4A4"), (10_000, "W8A8")]:
        report_costs(ladder, ENERGY_MJ, inferences_per_day=inferences)
        assert chosen(ladder) == rung


@pytest.mark.parametrize(("for_network_j", "lowest_mj"), [(1000, 20.0), (400, 20.0), (10, 36.0), (10, 40.0)])
def test_noise_never_brings_a_device_back_to_a_rung(ladder: Ladder, for_network_j: float, lowest_mj: float) -> None:
    rng = random.Random(0)
    usual_mj = ENERGY_MJ | {"W1A4": lowest_mj}
    report_costs(ladder, usual_mj, inferences_per_day=10_000)
    set_budget(ladder, WAITING_J + for_network_j)
    rungs = [chosen(ladder)]
    for _ in range(40):
        noisy_mj = {rung: mj * rng.uniform(0.9, 1.1) for rung, mj in usual_mj.items()}
        report_costs(ladder, noisy_mj, inferences_per_day=rng.randrange(9800, 10_200))
        rungs.append(chosen(ladder))
    visited = [rung for rung, _ in groupby(rungs)]
    assert len(visited) == len(set(visited)) <= 2
