"""What the charge and a metered link allow, which wakes synchronize, and when a wake ends."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from bitfleet.edge.agent.power import AFTER_WORK_S, LONGEST_S, PATIENCE_S, QUIET_S, Activity, WakeSession
from bitfleet.edge.system.power import policy, schedule
from bitfleet.edge.system.power.policy import Supply
from bitfleet.edge.system.power.schedule import Allowance, Outcome, Traffic, Wakes
from bitfleet.protocol.costs.budget import DAY_S, Budget

pytestmark = pytest.mark.quick
CAMERA = Supply(Budget.parse("88Wh for 30 days"), sleep_s=60, wake_j=42, sync_j=22)
JUNE = datetime(2026, 6, 1, tzinfo=UTC).timestamp()


@pytest.mark.parametrize("budget", ["88Wh for 30 days", "88Wh for 7 days", "0.6Wh", "5Wh"])
def test_a_days_wakes_use_up_the_budget_and_no_more(budget: str) -> None:
    supply = replace(CAMERA, budget=Budget.parse(budget))
    sleep_s = policy.next_sleep_s(supply, None)
    syncs = DAY_S / max(sleep_s, supply.sync_s)
    spent_j = DAY_S / sleep_s * supply.wake_j + syncs * supply.sync_j + DAY_S * policy.OFF_W
    assert spent_j == pytest.approx(Budget.parse(budget).j_per_day)


@pytest.mark.parametrize("supply", [CAMERA, Supply(sleep_s=600), Supply(Budget(joules=40), sleep_s=600)])
def test_the_pace_falls_with_the_charge_down_to_one_wake_an_hour(supply: Supply) -> None:
    sleeps_s = [policy.next_sleep_s(supply, percent) for percent in range(100, -1, -1)]
    assert sleeps_s == sorted(sleeps_s)
    assert supply.sleep_s <= sleeps_s[0] == policy.next_sleep_s(supply, None) < sleeps_s[-1] == 3600


def test_a_share_does_not_change_back_and_forth() -> None:
    steps = [1.0]
    for exact in (1.0, 0.6, 0.49, 0.51, 0.49, 0.61, 0.0, 1.0):
        steps.append(policy.stepped(exact, steps[-1]))
    assert steps[1:] == [1, 0.5, 0.25, 0.25, 0.25, 0.5, 0.01, 1]


def test_a_device_that_saves_energy_trains_only_on_surplus() -> None:
    assert [policy.may_train(CAMERA, percent) for percent in (None, 90, 89)] == [True, True, False]
    assert [policy.may_train(Supply(), percent) for percent in (None, 20, 19)] == [True, True, False]


def synchronizing(outcome: Outcome, clock_step_s: float) -> list[int]:
    """Return which of 20 wakes, ten minutes apart, try to synchronize."""
    state = Wakes()
    found = []
    for number in range(20):
        now = JUNE + number * clock_step_s
        if schedule.is_due(state, now, 600):
            state = schedule.synchronized(state, outcome, now, 600, 3600)
            found.append(number)
        else:
            state = schedule.skipped(state, 600)
    return found


def test_one_wake_an_hour_synchronizes_even_if_the_clock_stands_still() -> None:
    assert synchronizing(Outcome.QUIET, 620) == synchronizing(Outcome.QUIET, 0) == [0, 6, 12, 18]


def test_work_and_a_clock_that_is_set_back_make_the_next_wake_synchronize() -> None:
    assert synchronizing(Outcome.WORKED, 620) == synchronizing(Outcome.QUIET, -1e6) == list(range(20))


def test_without_a_network_attempts_become_as_rare_as_usual() -> None:
    assert synchronizing(Outcome.UNREACHABLE, 620) == [0, 1, 4, 10, 16]


@pytest.mark.parametrize(
    ("first", "then", "is_reachable", "wait_s", "outcome"),
    [
        (Activity.TRANSFERRING, Activity.NOTHING, True, QUIET_S, Outcome.QUIET),
        (Activity.WORKING, Activity.NOTHING, True, AFTER_WORK_S, Outcome.WORKED),
        (Activity.NOTHING, Activity.WAITING, True, PATIENCE_S, Outcome.QUIET),
        (Activity.NOTHING, Activity.NOTHING, False, PATIENCE_S, Outcome.UNREACHABLE),
        (Activity.WORKING, Activity.WORKING, True, LONGEST_S, Outcome.WORKED),
        (Activity.UPDATING, Activity.UPDATING, False, 2 * LONGEST_S, None),
    ],
)
def test_a_stay_ends_when_nothing_is_left_to_do(
    first: Activity, then: Activity, is_reachable: bool, wait_s: float, outcome: Outcome | None
) -> None:
    stay = WakeSession(0)
    assert stay.outcome(first, 0, is_reachable=is_reachable) is None
    assert stay.outcome(then, wait_s - 1, is_reachable=is_reachable) is None
    assert stay.outcome(then, wait_s + 1, is_reachable=is_reachable) is outcome


def test_a_metered_link_gives_up_training_then_staying_connected_then_everything() -> None:
    now = JUNE + 10 * DAY_S
    used = [schedule.counted(Traffic(), now, mb * 1e6) for mb in (20, 30, 60, 99)]
    assert [schedule.allowance(each, 100, now) for each in used] == list(Allowance)
    assert [schedule.pause_s(each, 100, now) for each in used] == [0, 0, DAY_S, 20 * DAY_S]
    assert schedule.allowance(used[-1], 100, now - 90 * DAY_S) is Allowance.NOTHING
    assert schedule.allowance(used[-1], 100, now + 20 * DAY_S) is Allowance.TRAINING
    assert schedule.allowance(used[-1], 0, now) is Allowance.TRAINING
