"""The rules by which a camera spends its credit, on a simulated clock."""

from dataclasses import replace
from itertools import pairwise

import pytest

from bitfleet.edge.camera.pace import Pace, budget_notes
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.credit import Credit, Limit
from bitfleet.protocol.costs.budget import DAY_S, HOUR_S, LEAST_SHARE, Budget
from bitfleet.protocol.wire.spending import Spending

SECONDS = 4 * 3600


def credit_of(joules: float) -> Credit:
    return Credit.full(Limit(Budget(joules), joules))


def play(budget_j: float, look_j: float, waiting_j: float) -> tuple[Pace, list[int]]:
    """Return the times of the looks of a camera that wants one every second."""
    pace = Pace()
    credit = credit_of(budget_j)
    looks = []
    for now_s in range(SECONDS):
        pace.follow(credit, now_s)
        if has_turn := pace.take_turn(now_s):
            looks.append(now_s)
            pace.looks += 1
            pace.spend(1000 * look_j / work_mj(1.0), 0.0)
        spent = Spending(seconds=1, overhead_mj=1000 * waiting_j / DAY_S, answers_mj=1000 * look_j * has_turn)
        credit = credit.after(spent)
    return pace, looks


@pytest.mark.scenario
@pytest.mark.parametrize(("look_j", "waiting_j"), [(0.3, 0), (0.3, 1500), (5, 500), (30, 500)])
def test_it_spends_its_budget_at_an_even_rate(look_j: float, waiting_j: float) -> None:
    pace, looks = play(2000, look_j, waiting_j)
    assert looks[:2] == [0, 1]
    assert 0.9 <= pace.credit.use.used_j / (2000 * (SECONDS + HOUR_S) / DAY_S) <= 1.05
    pauses_s = [after - before for before, after in pairwise(looks[-4:])]
    assert pauses_s == pytest.approx([DAY_S * look_j / (2000 - waiting_j)] * 3, rel=0.1)


@pytest.mark.scenario
def test_an_ample_budget_changes_nothing() -> None:
    pace, looks = play(30_000, 0.3, 500)
    assert (len(looks), budget_notes(pace, 1), pace.page_pause_s) == (SECONDS, [], 1)


def test_a_budget_of_nothing_allows_no_look() -> None:
    pace, looks = play(0, 0.3, 500)
    assert not looks
    assert "takes no pictures" in budget_notes(pace, 1)[0]


def test_in_debt_it_keeps_its_least_share_and_names_a_budget_that_works() -> None:
    pace, looks = play(400, 0.3, 801)
    assert looks[-1] - looks[-2] == pytest.approx(DAY_S * 0.3 / (LEAST_SHARE * 400), abs=1.5)
    waiting, rate = budget_notes(pace, 1)
    assert "the smallest budget that works is 1,542 J" in waiting
    assert f"once in 21 min; {pace.credit.use.used_j / 400:.0%} of" in rate
    _, looks = play(1542, 0.3, 801)
    assert max(after - before for before, after in pairwise(looks)) <= 60


def test_an_open_page_takes_a_tenth_of_the_budget() -> None:
    pace = Pace()
    pace.refresh_cpu_s = 10 / work_mj(1.0)
    pace.follow(replace(credit_of(864), left_j=0), 0)
    assert pace.page_pause_s == pytest.approx(10)


def test_the_page_says_that_idle_power_exceeds_the_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bitfleet.edge.camera.pace._idle_j", lambda: 36_000)
    pace = Pace()
    pace.follow(Credit.full(Limit(Budget(wh=5), 900)), 0)
    assert "idle power alone, 10 Wh a day, exceeds" in budget_notes(pace, 1)[0]
