"""A budget's token bucket."""

import random

import pytest

from bitfleet.edge.system.credit import Credit, Limit, has_surplus, may_learn
from bitfleet.protocol.costs.budget import DAY_S, HOUR_S, LEAST_SHARE, Budget
from bitfleet.protocol.wire.spending import Spending


def limit(joules: float, **changes) -> Limit:
    return Limit(Budget(joules=joules), joules, **changes)


FULL = Credit.full(limit(2400))


def test_a_device_saves_an_hour_and_owes_a_day_at_most() -> None:
    assert FULL.after(Spending(seconds=9 * DAY_S, answers_mj=30_000)).left_j == pytest.approx(70)
    in_debt = FULL.after(Spending(answers_mj=1e9))
    assert not has_surplus(in_debt.after(Spending(seconds=DAY_S)))
    assert has_surplus(in_debt.after(Spending(seconds=DAY_S + HOUR_S)))


def test_used_is_the_last_day_since_the_budget_was_set() -> None:
    credit = FULL
    for _ in range(3 * 144):
        credit = credit.after(Spending(seconds=600, idle_mj=5e6, overhead_mj=1000, answers_mj=4000))
    assert credit.use.used_j == pytest.approx(720, rel=0.01)
    assert credit.use.waiting_j_per_day == pytest.approx(144)
    assert credit.under(Limit(FULL.limit.budget, 600)).use == credit.use, "only the charge has fallen"
    assert credit.under(limit(600)).use.used_j == 0


def test_only_a_larger_budget_refills_the_credit() -> None:
    low = FULL.after(Spending(answers_mj=90_000))
    assert [low.under(limit(joules)).left_j for joules in (120, 1200, 4800)] == pytest.approx([5, 10, 200])


def test_idle_power_is_used_of_watt_hours_and_separate_training_of_nothing() -> None:
    spent = Spending(seconds=1, idle_mj=3000, training_mj=50_000)
    assert Credit.full(Limit(Budget(wh=70), 2400)).after(spent).use.used_j == 53
    apart = Credit.full(limit(2400, covers_training=False)).after(spent)
    assert (apart.use.used_j, apart.left_j) == pytest.approx((0, 100))


def test_a_budget_of_zero_allows_nothing() -> None:
    credit = Credit.full(limit(0)).after(Spending(seconds=9 * DAY_S))
    assert not may_learn(credit, has_begun=True)
    assert not has_surplus(credit, has_begun=True)


def _week(answers_share: float, seed: int) -> Spending:
    """Learn and train whenever that is allowed, beside answers that are never refused."""
    rng = random.Random(seed)
    credit = FULL
    total = Spending()
    while total.seconds < 7 * DAY_S:
        seconds = rng.uniform(1, 300)
        spent = Spending(
            seconds=seconds,
            answers_mj=1000 * answers_share * credit.limit.watts * seconds,
            learning_mj=rng.uniform(0, 2000) * may_learn(credit),
            training_mj=rng.uniform(0, 20_000) * has_surplus(credit),
        )
        credit = credit.after(spent)
        total += spent
    return total * (1 / 7000)


@pytest.mark.parametrize("answers_share", [0.0, 0.5, 0.9])
def test_endless_work_takes_the_budget_and_no_more(answers_share: float) -> None:
    assert _week(answers_share, seed=1).above_idle_mj == pytest.approx(2400, rel=0.01)


def test_models_arrive_even_if_answers_take_more_than_all() -> None:
    day = _week(2.0, seed=2)
    assert day.learning_mj == pytest.approx(LEAST_SHARE * 2400, rel=0.05)
    assert day.training_mj < 10
