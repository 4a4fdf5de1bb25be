"""When the next scan is due, as rows of plain values. Every scan here ends at 1,000 s."""

from dataclasses import replace
from math import inf

import pytest

from bitfleet.edge.agent.folder_watch import SETTLE_S
from bitfleet.edge.agent.scan_pace import Outcome, Pace, after_event, after_scan, during_scan, hangs

NOW_S = 1000.0
SCANNING = Pace(inf, took_s=(1.0, 1.0, 1.0))
FOR_EVENT = replace(SCANNING, follows_event=True)
FIRST_CHANGE = Outcome(1.0, is_new=True, unsettled_since_s=NOW_S)
STILL_CHANGING = Outcome(1.0, is_new=True, was_unsettled=True, unsettled_since_s=NOW_S - 10)

PAUSES_S = {
    "a small folder": (Pace(inf), Outcome(0.001), 3, 3),
    "a large folder": (SCANNING, Outcome(1.0), 200, 1800),
    "one slow scan": (SCANNING, Outcome(9.0), 200, 1800),
    "the third slow scan": (Pace(inf, took_s=(0.1, 0.5, 0.5)), Outcome(0.5), 100, 1000),
    "a share that is away": (SCANNING, Outcome(0.0, is_reachable=False), 200, 1800),
    "a change is confirmed soon": (SCANNING, FIRST_CHANGE, SETTLE_S + 1, SETTLE_S + 1),
    "pictures keep changing": (SCANNING, STILL_CHANGING, 15, 50),
    "an event during the scan": (replace(FOR_EVENT, due_s=-inf, has_event=True), Outcome(1.0), 15, 1500),
    "a label during the scan": (replace(SCANNING, due_s=-inf), Outcome(1.0), -inf, -inf),
}


@pytest.mark.parametrize(("pace", "scan", "on_mains_s", "with_budget_s"), PAUSES_S.values(), ids=PAUSES_S)
def test_the_pause_after_a_scan(pace: Pace, scan: Outcome, on_mains_s: float, with_budget_s: float) -> None:
    assert after_scan(pace, scan, NOW_S, saves_energy=False).due_s - NOW_S == pytest.approx(on_mains_s)
    assert after_scan(pace, scan, NOW_S, saves_energy=True).due_s - NOW_S == pytest.approx(with_budget_s)


DUE_S = {
    "after a quiet time": (Pace(2000.0), -inf),
    "after other changes": (Pace(2000.0, paid_until_s=1020.0), 1015),
    "the timer comes first": (Pace(1010.0, paid_until_s=1020.0), 1010),
    "after two false alarms": (Pace(2000.0, false_alarms=2), -inf),
    "after three false alarms": (Pace(2000.0, false_alarms=3), 2000),
}


@pytest.mark.parametrize(("pace", "due_s"), DUE_S.values(), ids=DUE_S)
def test_an_event_brings_the_scan_forward(pace: Pace, due_s: float) -> None:
    assert after_event(pace, saves_energy=False).due_s == pytest.approx(due_s)


@pytest.mark.parametrize(("has_event", "is_new", "count"), [(True, False, 3), (True, True, 0), (False, False, 0)])
def test_only_an_event_without_a_change_is_a_false_alarm(has_event: bool, is_new: bool, count: int) -> None:
    pace = during_scan(Pace(0.0, false_alarms=2, has_event=has_event))
    assert after_scan(pace, Outcome(1.0, is_new), NOW_S, saves_energy=False).false_alarms == count


@pytest.mark.parametrize(("usual_s", "limit_s"), [(1.0, 30), (20.0, 80)])
def test_a_scan_hangs_if_it_takes_much_longer_than_usual(usual_s: float, limit_s: float) -> None:
    pace = Pace(inf, took_s=(usual_s, usual_s, 500.0))
    assert not hangs(pace, limit_s)
    assert hangs(pace, limit_s + 1)
