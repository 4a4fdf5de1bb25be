"""An operator's rung wins over the budget, is made if it is missing, and is refused if the device cannot run it."""

from dataclasses import replace
from itertools import groupby

import pytest
from support.fleets.api_contexts import ADMIN, api_context_of, client_of, run_command
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.shared_starts import built_once

from bitfleet.aggregator import health
from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.api.queries.state_folder import limit_warnings
from bitfleet.aggregator.api.views.changes import ChangeAnswer, SetRung
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.planner.rungs import advice
from bitfleet.aggregator.planner.rungs.reasons import Code
from bitfleet.aggregator.scheduler.ladder import in_demand
from bitfleet.aggregator.storage.tables import MAIN
from bitfleet.protocol.model import rungs
from bitfleet.protocol.model.rungs import parse_rung

pytestmark = pytest.mark.scenario

RIGHT = {"W8A8": (96,), "W4A4": (92,), "W1A4": (50,), "W4A8": (94,)}


@pytest.fixture
@built_once
def ladder(open_fleet: Opener) -> Ladder:
    made = Ladder.of(open_fleet, dict(RIGHT), "ab", training_share=0.0)
    made.rest()
    return made


def fix(ladder: Ladder, rung: str | None, names: str = "a") -> ChangeAnswer:
    return device_changes.apply(ladder.fleet.shared, list(names), SetRung(action="set_rung", rung=rung))


def alarms(ladder: Ladder) -> list[health.Problem]:
    with ladder.fleet.context.store.reading() as session:
        found = health.current(session, ladder.fleet.shared)
    return [each for each in found if each.needs_attention and each.kind is not Kind.OLD_AGENT]


@pytest.mark.smoke
def test_the_fleet_makes_a_missing_rung_and_auto_undoes_the_choice(ladder: Ladder) -> None:
    answer = fix(ladder, "w4a4@8")
    assert "W4A4@8 (4-bit weights) takes 40 J/day, and is used once" in answer.summary[0]
    assert ladder.fleet.device("a").choice.code == Code.AWAITS_FIXED
    ladder.rest()
    assert (ladder.runs("a"), ladder.runs("b"), alarms(ladder)) == ("W4A4", "W8A8", [])
    fix(ladder, "auto")
    ladder.rest()
    assert (ladder.runs("a"), ladder.fleet.device("a").fixed_rung) == ("W8A8", "")


def test_a_fixed_rung_wins_over_the_budget_with_a_warning(ladder: Ladder) -> None:
    ladder.budget("a", 60)
    ladder.rest()
    assert fix(ladder, "W8A8").warnings == ["On a, the fixed rung is used although it is over the budget."]
    ladder.rest()
    (problem,) = alarms(ladder)
    assert (ladder.runs("a"), problem.kind) == ("W8A8", Kind.BUDGET)
    assert problem.summary.endswith("which needs 100 J and exceeds its budget of 60 J a day")
    assert problem.remedy.endswith("device rung a auto")
    with ladder.fleet.context.store.reading() as session:
        assert not limit_warnings(session)


def test_the_command_fixes_the_rung_of_a_group(ladder: Ladder) -> None:
    with client_of(api_context_of(ladder.fleet)) as http:
        http.headers.update(ADMIN)
        run_command(http, "group", "a", "b", "lab")
        assert "a, b have the fixed rung W4A4" in run_command(http, "rung", "--group", "lab", "W4A4")
        ladder.rest()
        assert "W4A4@8 (fixed)" in run_command(http, "status")
        assert "a runs W4A4@8: an operator has fixed this rung." in run_command(http, "explain", "a")
        assert "W4A4@8 → W8A8@8" in run_command(http, "rung", "a", "auto")


def test_a_preview_changes_nothing(ladder: Ladder) -> None:
    answer = device_changes.preview(ladder.fleet.shared, ["a", "b"], SetRung(action="set_rung", rung="W4A4"))
    assert [each.awaited.precision for each in answer.effects] == ["W4A4", "W4A4"]
    assert not ladder.fleet.device("a").fixed_rung


def test_a_rung_that_only_guesses_is_run_if_it_is_fixed(ladder: Ladder) -> None:
    fix(ladder, "W1A4")
    ladder.rest()
    assert ladder.runs("a") == "W1A4"


def test_a_rung_outside_the_ladder_goes_only_to_the_device_that_it_is_fixed_for(ladder: Ladder) -> None:
    for name in "ab":
        ladder.fleet.devices[name].say_birth(precisions=tuple(RIGHT))
    fix(ladder, "W4A8")
    ladder.budget("b", 99)
    ladder.rest()
    assert (ladder.runs("a"), ladder.runs("b")) == ("W4A8", "W4A4")
    version = ladder.models["a"][-1].version
    ladder.label("b", cat=range(50))
    ladder.rest()
    assert (ladder.runs("a"), ladder.models["a"][-1].version > version) == ("W4A8", True)


def on_fixed_rung(ladder: Ladder, rung: str) -> None:
    for name in "ab":
        ladder.fleet.devices[name].say_birth(precisions=tuple(RIGHT))
    fix(ladder, rung)
    ladder.rest()


def installed_since(ladder: Ladder, rung: str) -> list[str]:
    installed = [name for name, _ in groupby(offer.precision for offer in ladder.models["a"])]
    return installed[installed.index(rung) :]


@pytest.mark.parametrize("first", ["W4A8", "W1A4"], ids=["unlisted", "guessing"])
def test_a_device_keeps_its_rung_until_the_newly_fixed_one_exists(ladder: Ladder, first: str) -> None:
    on_fixed_rung(ladder, first)
    (effect,) = device_changes.preview(ladder.fleet.shared, ["a"], SetRung(action="set_rung", rung="W4A4")).effects
    assert (effect.after.precision, effect.awaited.precision) == (first, "W4A4")
    with client_of(api_context_of(ladder.fleet)) as http:
        http.headers.update(ADMIN)
        http.post("/api/v1/rounds/pause").raise_for_status()
        fix(ladder, "W4A4")
        ladder.budget("a", 0)
        ladder.rest()
        assert f"{first}@8 (W4A4@8 is fixed)" in run_command(http, "status")
        assert f"a runs {first}@8: an operator has fixed W4A4@8, which is" in run_command(http, "explain", "a")
        http.post("/api/v1/rounds/resume").raise_for_status()
    ladder.rest()
    assert installed_since(ladder, first) == [first, "W4A4"]


def test_an_unlisted_rung_stays_up_to_date_while_a_device_waits_on_it(ladder: Ladder) -> None:
    on_fixed_rung(ladder, "W4A8")
    fix(ladder, "W4A4")
    with ladder.fleet.context.store.reading() as session:
        assert "W4A8" in in_demand(session, ladder.fleet.context)
    ladder.rest()
    with ladder.fleet.context.store.reading() as session:
        assert "W4A8" not in in_demand(session, ladder.fleet.context)


def test_auto_does_not_take_a_device_from_an_unlisted_rung_through_the_top(ladder: Ladder) -> None:
    on_fixed_rung(ladder, "W4A8")
    ladder.budget("a", 60)
    fix(ladder, "auto")
    assert ladder.fleet.device("a").reason == "W4A4@8 fits its limits, and is being prepared"
    ladder.rest()
    assert installed_since(ladder, "W4A8") == ["W4A8", "W4A4"]


def test_a_fixed_rung_outlives_its_removal_from_the_precisions(ladder: Ladder) -> None:
    fix(ladder, "W4A4")
    ladder.rest()
    ladder.fleet.jobs[MAIN] = replace(ladder.fleet.job, precisions=(parse_rung("W8A8"),))
    ladder.fleet.restart()
    for name in "ab":
        ladder.wake(name)
    version = ladder.models["a"][-1].version
    ladder.label("b", cat=range(50))
    ladder.rest()
    assert (ladder.runs("a"), ladder.models["a"][-1].version > version) == ("W4A4", True)


@pytest.mark.parametrize(
    ("birth", "typed", "message"),
    [
        ({"precisions": ("W8A8",)}, "W4A4", "b cannot run W4A4@8: its runtime lacks this precision"),
        ({"memory_bytes": 1000}, "W8A8", "b cannot run W8A8@8: the model needs"),
        ({}, "W4A4@4000", "expected"),
        ({}, "best", "has no precision 'best'"),
        ({}, "fp32", "only if the job's precisions list it"),
    ],
)
def test_a_refusal_changes_no_device(ladder: Ladder, birth: dict, typed: str, message: str) -> None:
    ladder.fleet.devices["b"].say_birth(**birth)
    with pytest.raises(CommandRefused, match=message):
        fix(ladder, typed, "ab")
    assert not ladder.fleet.device("a").fixed_rung


def test_a_device_that_can_no_longer_run_its_fixed_rung_gets_another_and_says_so(ladder: Ladder) -> None:
    fix(ladder, "W4A4")
    ladder.rest()
    device = ladder.fleet.devices["a"]
    device.say_birth(precisions=("W8A8",), codecs=tuple(set(device.birth["codecs"]) - {rungs.CAPABILITY}))
    row = ladder.fleet.device("a")
    assert row.precision == "W8A8"
    assert advice.clauses(row) == ["It can no longer run its fixed rung W4A4, so the fleet chooses one."]
    with pytest.raises(CommandRefused, match="its agent is too old"):
        fix(ladder, "W4A4")


@pytest.mark.parametrize("is_large", [False, True])
def test_a_limit_of_the_fleet_is_shared_by_the_other_devices(open_fleet: Opener, monkeypatch, is_large: bool) -> None:
    if is_large:
        monkeypatch.setattr("bitfleet.aggregator.devices.PORTION", 1)
    ladder = Ladder.of(open_fleet, dict(RIGHT), "ab", training_share=0.0, fleet_j_per_day=150.0)
    ladder.rest()
    for name, other in ("ab", "ba"):
        fix(ladder, None, other)
        fix(ladder, "W8A8", name)
        ladder.rest()
        assert (ladder.runs(name), ladder.runs(other)) == ("W8A8", "W4A4")
