"""Budgets as people type them."""

import pytest

from bitfleet.protocol.costs.budget import Budget, idle_j_per_day

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("typed", "shown", "j_per_day"),
    [
        (40, "40 J a day", 40),
        ("0", "0 J a day", 0),
        ("1e-3", "0.001 J a day", 0.001),
        ("2.5 kJ/day", "2500 J a day", 2500),
        ("5Wh", "5 Wh a day", 18_000),
        (" 5 wh per day", "5 Wh a day", 18_000),
        ("88Wh/30d", "88 Wh for 30 days", 10_560),
        ("1kWh for 1 day", "1000 Wh for 1 day", 3.6e6),
        ("Mains", "mains", 1e12),
    ],
)
def test_a_budget_is_read_and_reads_back_from_its_text(typed: str, shown: str, j_per_day: float) -> None:
    budget = Budget.parse(typed)
    assert (str(budget), budget.j_per_day) == (shown, j_per_day)
    assert Budget.parse(shown) == budget


@pytest.mark.parametrize(
    "typed", ["", "-1", "nan", "inf", "1e13", "1e999Wh", "5W", "5,5Wh", "0Wh", "88Wh/0d", "40 for 3 days", "True"]
)
def test_anything_else_is_rejected(typed: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        Budget.parse(typed)


def test_a_power_bank_is_told_how_to_convert() -> None:
    with pytest.raises(ValueError, match="multiply by the voltage"):
        Budget.parse("20000mAh")


def test_watt_hours_include_idle_power_and_joules_do_not() -> None:
    always_on_j = idle_j_per_day(0.5)
    assert Budget.parse(40).above_idle_j(always_on_j) == 40
    assert not Budget.parse(40).is_below_idle(always_on_j)
    assert Budget.parse("13Wh").above_idle_j(always_on_j) == 3600
    battery = Budget.parse("90Wh for 30 days")
    assert battery.is_below_idle(always_on_j)
    assert battery.above_idle_j(always_on_j) == 540
    assert battery.battery_days(always_on_j) == 7.5
    assert battery.above_idle_j(idle_j_per_day(0.5, awake_share=0.125)) == 5400
