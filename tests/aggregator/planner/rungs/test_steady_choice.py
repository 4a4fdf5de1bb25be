"""A device moves once, to the rung that it is going to get, and never to a worse one for a larger budget."""

import pytest
from support.fleets.fleet import TOPICS, Opener
from support.fleets.ladder_fleet import ENERGY_MJ, Ladder

from bitfleet.aggregator import health
from bitfleet.aggregator.api.queries.progress import progress_view
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.planner.rungs import advice
from bitfleet.aggregator.planner.rungs.ladder import LONGEST_WAIT_S
from bitfleet.aggregator.planner.rungs.reasons import Code
from bitfleet.aggregator.planner.team import LeftOut
from bitfleet.aggregator.scheduler.ladder.requests import request_rung
from bitfleet.aggregator.scheduler.trainers import record_left_out
from bitfleet.protocol.costs.budget import Budget
from bitfleet.protocol.wire.messages import Telemetry

pytestmark = pytest.mark.scenario


def open_ladder(open_fleet: Opener, *percents: int) -> Ladder:
    """Only the middle rung is missing."""
    right = {rung: (percent,) for rung, percent in zip(ENERGY_MJ, percents, strict=True)}
    ladder = Ladder.of(open_fleet, right, "a", training_share=0.0)
    ladder.rest()
    request_rung(ladder.fleet.context, "W1A4")
    ladder.rest()
    return ladder


def installed(ladder: Ladder) -> list[str]:
    return list(dict.fromkeys(offer.precision for offer in ladder.models["a"]))


def test_a_lowered_budget_does_not_pass_through_a_lower_rung(open_fleet: Opener) -> None:
    ladder = open_ladder(open_fleet, 96, 92, 88)
    ladder.budget("a", 60)
    assert ladder.fleet.device("a").choice.code == Code.AWAITS
    ladder.rest()
    assert installed(ladder) == ["W8A8", "W4A4"]


def test_a_device_gives_up_waiting_for_a_rung_that_does_not_come(open_fleet: Opener) -> None:
    ladder = open_ladder(open_fleet, 96, 92, 88)
    ladder.budget("a", 60)
    for precision in ("W8A8", "W1A4"):
        ladder.fleet.clock.pass_(0.6 * LONGEST_WAIT_S)
        ladder.fleet.devices["a"].send(TOPICS.device("a", "tele"), Telemetry("idle", "", 0.0, 0, 0, 0, 0.0))
        assert ladder.fleet.device("a").precision == precision


def test_a_raised_budget_does_not_bring_a_rung_that_measures_lower(open_fleet: Opener) -> None:
    """One point is far within chance, so the middle rung still ranks above the lowest."""
    ladder = open_ladder(open_fleet, 96, 87, 88)
    for j_per_day in (30, 60):
        ladder.budget("a", j_per_day)
        ladder.rest()
    assert installed(ladder) == ["W8A8", "W1A4"]
    assert ladder.fleet.device("a").choice.code == Code.MEASURED_LOWER
    ladder.right["W4A4"] = (91,)
    ladder.label("a", cat=range(50))
    ladder.rest()
    assert ladder.runs("a") == "W4A4"


@pytest.mark.parametrize(("own_percent", "rungs"), [(95, ["W8A8"]), (72, ["W8A8", "W4A4"])])
def test_a_rung_that_is_fine_tuned_first_wins_only_after_the_devices_own_has_had_its_turn(
    open_fleet: Opener, own_percent: int, rungs: list[str]
) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (70, own_percent), "W4A4": (66, 92)}, "ab")
    ladder.budget("b", 60)
    request_rung(ladder.fleet.context, "W4A4", train=True)
    codes = set()
    for _ in range(4):
        while ladder.step():
            codes.add(ladder.fleet.device("a").choice.code)
        ladder.fleet.clock.pass_(60)
    assert Code.AWAITS_TUNING in codes
    assert installed(ladder) == rungs


def test_a_slightly_larger_budget_does_not_cost_a_device_the_rung_that_it_was_left_on(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (96,), "W4A4": (92,), "W1A4": (88,)}, "", training_share=0.0)
    ladder.join_on_budget("a", 900, waiting_j=1000)
    for j_per_day, code in [(900, Code.NOTHING_FITS), (1050, Code.NEARLY_FITS), (1100, Code.BEST)]:
        request_rung(ladder.fleet.context, "W4A4")
        ladder.budget("a", j_per_day)
        ladder.rest()
        assert (installed(ladder), ladder.fleet.device("a").choice.code) == (["W8A8"], code)


@pytest.mark.parametrize(
    ("percents", "rungs", "reason"),
    [
        ((96, 96, 96), ["W8A8", "W1A4"], "needs 1,020 J, and no other comes much closer"),
        ((90, 96, 80), ["W8A8", "W4A4"], "needs 1,040 J, but W1A4@8 measures lower and saves little"),
        ((96, 92, 88), ["W8A8"], "needs 1,100 J, but W1A4@8 measures lower and saves little"),
    ],
)
def test_if_nothing_fits_only_a_better_measurement_keeps_a_device_on_a_dearer_rung(
    open_fleet: Opener, percents: tuple[int, ...], rungs: list[str], reason: str
) -> None:
    """The idle agent takes most of the day, and another device measures the rungs."""
    right = {rung: (percent,) for rung, percent in zip(ENERGY_MJ, percents, strict=True)}
    ladder = Ladder.of(open_fleet, right, "b", training_share=0.0)
    ladder.join_on_budget("a", 1e6, waiting_j=1000)
    ladder.rest()
    ladder.budget("a", 1)
    assert ladder.fleet.device("a").reason.endswith("but W1A4@8 needs a little less, and is being prepared")
    assert "smallest budget that works" in advice.clauses(ladder.fleet.device("a"))[0]
    ladder.rest()
    assert installed(ladder) == rungs
    assert ladder.fleet.device("a").reason == f"nothing fits its budget of 1 J a day; this model {reason}"


def test_a_device_does_not_move_up_when_its_rung_no_longer_fits(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (96,), "W4A4": (92,), "W1A4": (88,)}, "", training_share=0.0)
    ladder.join_on_budget("a", 1e6, waiting_j=10_000)
    for j_per_day in (10_030, 10_000, 0):
        ladder.budget("a", j_per_day)
        ladder.rest()
        assert ladder.runs("a") == "W1A4"


def test_a_battery_is_the_limit_even_if_idle_power_takes_all_of_it(open_fleet: Opener) -> None:
    """A PC idles at 240 Wh a day."""
    ladder = Ladder.of(open_fleet, {"W8A8": (96,), "W4A4": (92,), "W1A4": (88,)}, "", training_share=0.0)
    ladder.join_on_budget("a", 1e6, inferences_per_day=100_000)
    for typed, code in [("1690Wh for 7 days", Code.BETTER_EXCEEDS), ("500Wh for 7 days", Code.BELOW_IDLE)]:
        ladder.budget("a", typed)
        ladder.rest()
        choice = ladder.fleet.device("a").choice
        assert (ladder.runs("a"), choice.code, choice.limit_j) == ("W4A4", code, Budget.parse(typed).j_per_day)


def test_a_device_that_has_timed_nothing_gets_no_advice(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (96,)}, "", training_share=0.0)
    ladder.join("a", energy_mj={}, budget_j_per_day=1e-6)
    with ladder.fleet.context.store.reading() as session:
        kinds = {each.kind for each in health.current(session, ladder.fleet.shared)}
    assert kinds & {Kind.BUDGET, Kind.AWAITS_RUNG} == {Kind.AWAITS_RUNG}


def test_a_run_shows_only_its_own_exclusions(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90)}, "a")
    ladder.until_training()
    ladder.fleet.run_and_quantize()
    for rung, names in [("W1A4", ()), ("W8A8", ("b",))]:
        with ladder.fleet.context.store.transaction() as session:
            record_left_out(session, rung, {"b": LeftOut.TOO_COSTLY})
            found = progress_view(session, ladder.fleet.context)
        assert (found.title, found.left_out) == ("Fine-tuning W8A8@8", names)
