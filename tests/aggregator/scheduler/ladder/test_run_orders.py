"""The order of a scripted fleet's fine-tuning runs, and the time that they take together."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.scheduler.ladder.requests import request_rung
from bitfleet.aggregator.scheduler.ladder.wanted_sums import PACE_S
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.storage.tables import Round, RoundCode

pytestmark = pytest.mark.scenario

RESNET = "resnet18-8:width=0.0625,stem=3x3,input=1x8x8,classes=12"
METERED = {"metered_mb_per_month": 10_000.0}
RISING = (70, 72, 74, 76, 78, 80, 82, 84, 86)
BOTH = {"W8A8": (100,), "W4A4": RISING, "W1A4": (50, *RISING)}
FIRST_CYCLE = ["W1A4", "W4A4", "W4A4 x2", "refit", "W1A4"]
LATER_CYCLE = FIRST_CYCLE[1:]
ROUND_S = 100


def fleet_of(open_fleet: Opener, right: dict[str, tuple[int, ...]], names: str = "a", **job) -> Ladder:
    return Ladder.of(open_fleet, right, names, **{"passes_per_picture": 3.0, "batch": 8, "training_share": 1.0} | job)


def with_requests(open_fleet: Opener, right: dict[str, tuple[int, ...]], *rungs: str, **job) -> Ladder:
    """Return a fleet that is about to fine-tune these rungs."""
    ladder = fleet_of(open_fleet, right, architecture=RESNET, **job)
    for rung in rungs:
        request_rung(ladder.fleet.context, rung, train=True)
    return ladder


def order(ladder: Ladder) -> list[str]:
    """List the refits, and the runs with any unusual length and rate."""
    found = []
    for row in ladder.fleet.rows(Round):
        terms = terms_of(row)
        if "was refitted" in row.note:
            found.append("refit")
        elif row.kind == RoundCode.TUNE and not terms.rounds_done and terms.first_round == row.number:
            length = f" x{terms.length}" if terms.length > 1 else ""
            rate = f" at {terms.rate_share:.2f}" if terms.rate_share < 1 else ""
            found.append(terms.rung + length + rate)
    return found


def settle(ladder: Ladder) -> None:
    """Go on until no further run begins."""
    before = None
    while before != order(ladder):
        before = order(ladder)
        ladder.rest()


@pytest.mark.parametrize(
    ("right", "diverging", "birth", "expected"),
    [
        pytest.param((90, 91, 92), (), {}, ["", " x2"], id="released"),
        pytest.param((90, 80), (), {}, [""], id="rejected"),
        pytest.param((90, 92, 91), (), {}, ["", " x2"], id="second rejected"),
        pytest.param((90, 50), (), {}, ["", " at 0.33", " at 0.11"], id="ruined"),
        pytest.param((90, 91, 92), (1,), {}, ["", " at 0.33", " x2 at 0.33"], id="diverged"),
        pytest.param((90, 91, 92), (), METERED, [""], id="metered"),
        pytest.param((70, 85, 86), (), METERED, ["", ""], id="metered, clear gain"),
        pytest.param((50, 65, 80, 95), (), METERED, ["", ""], id="metered, clear gains"),
        pytest.param((90, 92, 50), (), {}, ["", " x2"], id="second ruined"),
        pytest.param((90, 92, 93), (2,), {}, ["", " x2"], id="second diverged"),
    ],
)
def test_the_runs_of_one_rung(open_fleet: Opener, right, diverging, birth, expected) -> None:
    ladder = fleet_of(open_fleet, {"W8A8": right}, "abc")
    ladder.fleet.devices["c"].say_birth(**birth)
    ladder.loss_of = lambda *_: 5.0 if len(order(ladder)) in diverging else 0.5
    settle(ladder)
    assert order(ladder) == [f"W8A8{each}" for each in expected]


def test_four_bits_and_one_bit_when_the_pictures_grow_by_a_quarter(open_fleet: Opener) -> None:
    ladder = with_requests(open_fleet, BOTH, "W1A4", "W4A4")
    settle(ladder)
    assert order(ladder) == FIRST_CYCLE
    ladder.label("a", ant=range(75))
    settle(ladder)
    assert order(ladder)[len(FIRST_CYCLE) :] == LATER_CYCLE
    assert ladder.released("W1A4").trained_in[:-ROUNDS] == ladder.released("W4A4").trained_in


def test_a_restart_at_every_step_changes_no_order(open_fleet: Opener) -> None:
    ladder = with_requests(open_fleet, BOTH, "W1A4", "W4A4")
    for _ in range(100):
        if not ladder.step() and order(ladder) == FIRST_CYCLE:
            break
        ladder.fleet.restart()
        ladder.fleet.clock.pass_(PACE_S + 1)
    assert order(ladder) == FIRST_CYCLE


def test_labels_that_arrive_all_the_time_do_not_keep_one_bit_waiting(open_fleet: Opener) -> None:
    ladder = with_requests(open_fleet, BOTH, "W1A4", "W4A4")
    for step in range(150):
        if step % 12 == 0:
            ladder.label("a", ant=range(50 + step // 12))
        ladder.fleet.clock.pass_(PACE_S + 1)
        ladder.step()
        if order(ladder)[-2:] == ["refit", "W1A4"]:
            break
    assert order(ladder)[-3:] == ["W4A4 x2", "refit", "W1A4"]


def began_at(ladder: Ladder) -> list[float]:
    return [row.opened_at for row in ladder.fleet.rows(Round) if row.kind == RoundCode.TUNE]


def test_three_rungs_together_keep_the_training_share(open_fleet: Opener) -> None:
    def take_time(*_) -> float:
        ladder.fleet.clock.pass_(ROUND_S)
        return 0.5

    ladder = with_requests(open_fleet, BOTH | {"W8A8": RISING}, *BOTH, training_share=0.1)
    ladder.loss_of = take_time
    ladder.rest()
    assert order(ladder) == ["W1A4", "W4A4", "W8A8"], "no rung's first result waits"
    while resting := [each for each in ladder.fleet.context.waits if each.why is Why.RESTING]:
        ladder.fleet.clock.pass_(resting[0].seconds + 1)
        ladder.rest()
    assert order(ladder)[3:] == ["W4A4 x2", "refit", "W1A4", "W8A8 x2"]
    starts = began_at(ladder)
    shares = [done * ROUND_S / (starts[done] - starts[0]) for done in range(3 * ROUNDS, len(starts), ROUNDS)]
    assert [0.09 < share <= 0.1 for share in shares] == [True] * 3


def test_a_rung_that_no_device_runs_gets_its_second_run_only_on_request(open_fleet: Opener) -> None:
    ladder = fleet_of(open_fleet, {"W8A8": (100,), "W4A4": (80, 82, 84), "W1A4": (20, 22, 24)})
    ladder.budget("a", 25)
    settle(ladder)
    assert (ladder.runs("a"), order(ladder).count("W1A4")) == ("W4A4", 1)
    assert (ladder.activity("W1A4").code, "W1A4 x2" in order(ladder)) == (Why.UP_TO_DATE, False)
    request_rung(ladder.fleet.context, "W1A4", train=True)
    settle(ladder)
    assert order(ladder)[-1] == "W1A4 x2"
