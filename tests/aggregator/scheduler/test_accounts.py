"""Devices' energy accounts on the aggregator: from telemetry to the history, the command, metrics and health."""

from dataclasses import replace
from typing import Any

import pytest
from support.commands.in_process import app
from support.fleets.api_contexts import api_context_of, served
from support.fleets.fleet import TOPICS, Fleet, ScriptedDevice
from typer.testing import CliRunner

from bitfleet.aggregator import health
from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.scheduler.energy_ledger import RecentSpending, recent_spending
from bitfleet.aggregator.server.home_assistant import state_of
from bitfleet.aggregator.server.metrics import Metrics
from bitfleet.aggregator.storage.history import DAY_S, HOUR_S
from bitfleet.aggregator.storage.state_dir import Endpoint, admin_token, write_endpoint
from bitfleet.aggregator.storage.tables import Device, Energy
from bitfleet.protocol.wire.messages import Telemetry
from bitfleet.protocol.wire.spending import NOTHING, Spending

QUIET = Telemetry("idle", "", 0.0, 0, 0, 0, 0.0)
AN_HOUR = Spending(HOUR_S, 100, idle_mj=3.6e6, overhead_mj=1e3, answers_mj=1e4, learning_mj=2e3, training_mj=3e3)
"""Of a board that idles at 1 W."""


def report(device: ScriptedDevice, totals: Spending, after_s: float = 0.0, **more: Any) -> None:
    device.fleet.clock.pass_(after_s)
    device.send(TOPICS.device(device.name, "tele"), replace(QUIET, account=totals, **more))


def recent(fleet: Fleet) -> RecentSpending:
    with fleet.shared.store.reading() as session:
        return recent_spending(session, [session.get_one(Device, "a")], fleet.clock.wall())["a"]


def overspending(fleet: Fleet) -> list[str]:
    with fleet.shared.store.reading() as session:
        return [each.summary for each in health.current(session, fleet.shared) if each.kind is health.Kind.OVER_BUDGET]


def test_nothing_counts_twice_after_a_repeat_a_power_cut_or_an_older_agent(fleet: Fleet) -> None:
    """BF-200"""
    (a,) = fleet.connected("a")
    for hours in (1, 2, 2, 1.5, 2.5, 0, 3.5):  # it falls back to 1.5, and 0 is an agent without an account
        report(a, AN_HOUR * hours, HOUR_S)
    spent = recent(fleet).today
    assert (spent.pictures, spent.answers_j, spent.idle_j) == pytest.approx((400, 40, 4 * 3600))


def test_the_days_of_a_device_that_was_away_are_spread_over_them(fleet: Fleet) -> None:
    (a,) = fleet.connected("a")
    report(a, Spending(seconds=1))
    assert recent(fleet).pictures_per_day is None
    report(a, AN_HOUR * 72, 3 * DAY_S)
    found = recent(fleet)
    assert found.pictures_per_day == 2400
    assert 2300 <= found.today.pictures <= 2400
    assert found.per_day.training_j == pytest.approx(72)


def test_a_year_from_before_joining_or_from_an_earlier_card_does_not_count(fleet: Fleet) -> None:
    (a,) = fleet.connected("a")
    report(a, AN_HOUR * 8760)
    assert recent(fleet).week.pictures == pytest.approx(100)
    report(a, Spending(seconds=1))
    report(a, AN_HOUR * 8760)
    assert recent(fleet).week.pictures == pytest.approx(200)


def test_a_round_counts_once_with_or_without_an_account(fleet: Fleet) -> None:
    (a,) = fleet.connected("a")
    report(a, Spending(seconds=1))
    fleet.run()
    offer = a.offer()
    a.upload(offer, a.train(offer), energy_mj=5e3)
    report(a, Spending(seconds=9, training_mj=6e3), 8, sent_bytes=10**6)
    assert 5e3 in [entry.energy_mj for entry in fleet.rows(Energy)], "the round keeps its entry"
    assert recent(fleet).today.training_j == pytest.approx(6)
    assert recent(fleet).today.radio_j == pytest.approx(fleet.job.link.up_mj(10**6) / 1000)
    report(a, NOTHING, 1)
    assert recent(fleet).known_s == 0


def test_an_older_agents_account_beyond_the_budget_is_a_problem_until_it_is_a_day_old(fleet: Fleet) -> None:
    a, _ = fleet.connected("a", "b")
    a.say_birth(budget_j_per_day=64.0)
    report(a, AN_HOUR * 4, 4 * HOUR_S)
    assert overspending(fleet) == []
    report(a, AN_HOUR * 5, HOUR_S)
    assert overspending(fleet) == [
        "a exceeds its energy budget of 64 J a day: it has used 80 J, mainly for classifying pictures"
    ]
    device_changes.set_training_budget(fleet.shared, "a", 20)
    assert overspending(fleet) == [], "training now has its own budget"
    device_changes.set_training_budget(fleet.shared, "a", None)
    report(a, AN_HOUR * 5, DAY_S)
    assert overspending(fleet) == []


def test_the_command_prometheus_and_home_assistant_show_the_same(fleet: Fleet) -> None:
    a, _ = fleet.connected("a", "on-mains")
    a.say_birth(budget="96Wh for 8 days", budget_j_per_day=2160.0)
    report(a, AN_HOUR * 6, 6 * HOUR_S, has_battery=True, charge_percent=50)
    surroundings = {"BITFLEET_STATE": str(fleet.folder), "BITFLEET_URL": "", "BITFLEET_TOKEN": "", "COLUMNS": "200"}
    with served(api_context_of(fleet, admin_token=admin_token(fleet.folder))) as url:
        write_endpoint(fleet.folder, Endpoint(url, "mqtt://127.0.0.1:1883", "00" * 32))
        lines = [
            " ".join(line.split()) for line in CliRunner().invoke(app, ["energy"], env=surroundings).stdout.splitlines()
        ]
    assert "a ~21.6 kJ ~6 J ~60 J ~12 J ~18 J 0 B 0 B 0 of 0" in lines
    assert "a 21.7 kJ 100% 600 96 Wh for 8 days 50% over the last 24 h 50% 2.0 days" in lines
    assert not any("on-mains" in line for line in lines)

    metrics = Metrics(fleet.shared, connected=lambda: True, waiting=lambda: 0, lag_s=lambda: 0.0).registry
    answers = {"use": "answers", "source": "modelled"}
    assert metrics.get_sample_value("bitfleet_spent_joules_total", answers) == pytest.approx(60)
    assert metrics.get_sample_value("bitfleet_shortest_battery_life_seconds") == pytest.approx(2 * DAY_S, rel=0.01)

    with fleet.context.store.reading() as session:
        state = state_of(session, session.get_one(Device, "a"), fleet.clock.wall())
    shown = [state[key] for key in ("spent", "answers_day", "pictures_day", "budget_used", "charge", "days_left")]
    assert shown == [6.027, 60, 600, 50, 50, 2.0]
