"""Which devices rounds select for training. All interfaces give the same reason for excluding the others."""

import logging
from dataclasses import replace
from typing import Any

import pytest
from rich.console import Console
from support.fleets.fleet import JOB, Fleet, Opener

from bitfleet.aggregator.api.control import device_changes, fleet_commands
from bitfleet.aggregator.api.queries.devices import device_detail, device_views
from bitfleet.aggregator.api.queries.fleet import status_view
from bitfleet.aggregator.api.views.devices import DeviceDetail, not_asked
from bitfleet.aggregator.commands.devices import explanation
from bitfleet.aggregator.commands.fleet import status_table
from bitfleet.aggregator.planner.round_cost import COST_KNOWN_S, Account
from bitfleet.aggregator.problems import Exclusion
from bitfleet.aggregator.rounds import eligibility
from bitfleet.aggregator.storage.tables import Energy, Round, Task
from bitfleet.protocol.costs.budget import DAY_S, MAINS_J_PER_DAY
from bitfleet.protocol.wire.messages import Status


def excluded(fleet: Fleet) -> dict[str, Exclusion]:
    """The members that the next round leaves out."""
    with fleet.context.store.reading() as session:
        return eligibility.excluded_of_all_jobs(session, fleet.shared, fleet_rows(fleet))


def fleet_rows(fleet: Fleet) -> list[Any]:
    return [fleet.device(name) for name in fleet.devices]


def detail(fleet: Fleet, name: str) -> DeviceDetail:
    with fleet.context.store.reading() as session:
        found = device_detail(session, fleet.shared, name)
    assert found is not None
    return found


def asked_by_round(fleet: Fleet) -> dict[int, str]:
    """Return the names of the selected devices, concatenated for each round."""
    rounds = {row.number: "" for row in fleet.rows(Round)}
    for task in sorted(fleet.rows(Task), key=lambda task: task.device):
        rounds[task.round] += task.device
    return rounds


def cost_j(fleet: Fleet, name: str) -> float:
    """What the first round took."""
    return sum(row.energy_mj for row in fleet.rows(Energy) if (row.round, row.device) == (1, name)) / 1000


def play(fleet: Fleet, rounds: int) -> None:
    """Complete this many rounds of one minute each, and open the next."""
    for _ in range(rounds):
        fleet.complete()
        fleet.clock.pass_(60.0)


# --- energy ---


@pytest.mark.smoke
def test_a_budget_for_inference_keeps_no_device_out_of_rounds(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=6))
    fleet.connected("a", "b")
    fleet.devices["a"].say_birth(budget_j_per_day=1e-6)
    device_changes.set_budget(fleet.shared, "b", 0.0)
    play(fleet, 6)
    assert asked_by_round(fleet) == dict.fromkeys(range(1, 7), "ab")
    assert excluded(fleet) == {}


@pytest.mark.scenario
def test_a_device_over_its_training_budget_is_selected_again_when_a_round_fits(open_fleet: Opener) -> None:
    """BF-103."""
    fleet = open_fleet(replace(JOB, rounds=9))
    fleet.connected("a", "b")
    play(fleet, 1)
    fleet.devices["a"].say_birth(training_budget_j_per_day=2.5 * cost_j(fleet, "a"))
    play(fleet, 3)
    assert asked_by_round(fleet) == {1: "ab", 2: "ab", 3: "b", 4: "b", 5: "b"}
    reason = excluded(fleet)["a"]
    first = min(row.opened_at for row in fleet.rows(Round))
    assert (reason.code, reason.until) == ("energy", first + DAY_S)
    assert first < reason.since < fleet.clock.wall()
    fleet.clock.wall_s = reason.until - 1
    assert "a" in excluded(fleet)
    fleet.clock.wall_s = reason.until + 1
    assert excluded(fleet) == {}


@pytest.mark.scenario
def test_the_remedy_is_a_command_that_helps(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=9))
    fleet.connected("a", "b")
    device_changes.set_training_budget(fleet.shared, "a", 1e-6)
    play(fleet, 2)
    assert asked_by_round(fleet) == {1: "ab", 2: "b", 3: "b"}
    command, _, joules = excluded(fleet)["a"].remedy.rpartition(" ")
    assert command == "bitfleet device training-budget a"
    device_changes.set_training_budget(fleet.shared, "a", float(joules))
    assert excluded(fleet) == {}
    play(fleet, 1)
    assert asked_by_round(fleet)[4] == "ab"


def test_an_operators_training_budget_overrides_the_devices_own(fleet: Fleet) -> None:
    (a,) = fleet.connected("a")
    a.say_birth(training_budget_j_per_day=5.0)
    device_changes.set_training_budget(fleet.shared, "a", 0.0)
    fleet.restart()
    assert excluded(fleet)["a"].reason == "its training budget is 0"
    assert (detail(fleet, "a").training_budget_j_per_day, detail(fleet, "a").stated_training_j_per_day) == (0.0, 5.0)
    device_changes.set_training_budget(fleet.shared, "a", MAINS_J_PER_DAY)
    assert excluded(fleet) == {}
    device_changes.set_training_budget(fleet.shared, "a", None)
    assert detail(fleet, "a").training_budget_j_per_day is None


def test_a_device_whose_budget_is_below_one_round_is_not_selected_the_next_day() -> None:
    account = Account.of(0.5, [(1000.0, 1.0)], now=1000.0 + 2 * DAY_S)
    assert (account.spent_j, account.round_j, account.allows_a_round) == (0.0, 1.0, False)
    assert account.until == 1000.0 + COST_KNOWN_S
    assert Account.of(0.5, [], now=0.0).allows_a_round, "nobody knows yet what a round costs"


def test_several_rounds_have_to_pass_before_one_fits() -> None:
    hour_s = 3600.0
    account = Account.of(2.0, [(hour_s, 1.0), (2 * hour_s, 1.0), (3 * hour_s, 1.0)], now=4 * hour_s)
    assert (account.spent_j, account.needed_j, account.until) == (3.0, 4.0, 2 * hour_s + DAY_S)


# --- the other reasons ---


@pytest.mark.parametrize(
    ("birth", "code", "words"),
    [
        ({"samples": 0}, "no-pictures", "it has no pictures to train on"),
        ({"trains": False}, "no-trainer", "it cannot train"),
        ({"codecs": ("fp32",)}, "codecs", "its agent does not know recipe sign: its codecs lack sign"),
        ({"codecs": ("sign",)}, "codecs", "its agent does not know downlink fp32: its codecs lack fp32"),
        ({"precisions": ()}, "no-precision", "it runs none of the fleet's precisions"),
        ({"trains_classifier": True, "trains": False}, "classifier-alone", "no model file at"),
    ],
)
def test_what_a_device_cannot_do_is_reported(fleet: Fleet, birth: dict[str, Any], code: str, words: str) -> None:
    """BF-109."""
    a, _ = fleet.connected("a", "b")
    a.say_birth(**birth)
    found = excluded(fleet)
    assert found.keys() == {"a"}
    assert found["a"].code == code
    assert words in found["a"].reason


def test_offline_paused_and_quarantined_devices_have_their_own_reasons(fleet: Fleet) -> None:
    *_, silent, late, guilty, gone = fleet.connected("busy", "silent", "late", "guilty", "gone")
    fleet.join("new")
    fleet.run()
    late.decline(late.offer(), retry_after_s=600.0)
    silent.say_state(Status.OFFLINE)
    fleet.devices["busy"].say_state(Status.SLEEPING)
    fleet_commands.shut_out(fleet.shared, guilty.name, "lens is broken")
    fleet_commands.revoke(fleet.shared, gone.name)
    found = excluded(fleet)
    assert {name: exclusion.code for name, exclusion in found.items()} == {
        "busy": "sleeping",
        "silent": "offline",
        "late": "declined",
        "guilty": "quarantined",
        "gone": "revoked",
        "new": "never-connected",
    }
    assert found["late"].reason == "it declined the last offer (busy: busy)"
    assert found["late"].until == fleet.clock.wall() + 600.0
    assert found["guilty"].remedy == "bitfleet device release guilty"
    assert found["guilty"].since == fleet.clock.wall()


# --- who says it ---


def printed(table: Any) -> str:
    console = Console(width=400)
    with console.capture() as capture:
        console.print(table, highlight=False)
    return capture.get()


@pytest.mark.scenario
def test_status_explain_log_and_list_say_the_same(open_fleet: Opener, caplog: pytest.LogCaptureFixture) -> None:
    fleet = open_fleet(replace(JOB, rounds=9))
    fleet.connected("a", "b")
    play(fleet, 1)
    device_changes.set_training_budget(fleet.shared, "a", 0.0)
    caplog.set_level(logging.INFO, "bitfleet.aggregator.rounds.eligibility")
    play(fleet, 3)
    reason, command = "its training budget is 0", "bitfleet device training-budget a mains"
    assert [record.getMessage() for record in caplog.records] == [
        f"device a is not asked to train: {reason}; to change this: {command}"
    ], "once, not in every round"
    with fleet.context.store.reading() as session:
        status = status_view(session, fleet.context, "")
        listed = device_views(session, fleet.shared).rows
    told = f"{reason}. To change this: {command}"
    assert f"a is not asked to train: {told}" in printed(status_table(status))
    explained = printed(explanation(detail(fleet, "a")))
    assert f"It is not asked to train: {told}" in explained
    assert "It trains everything" not in explained
    assert [row.not_asked and row.not_asked.reason for row in listed] == [reason, None]
    device_changes.set_training_budget(fleet.shared, "a", None)
    play(fleet, 1)
    assert caplog.records[-1].getMessage() == "device a can be asked to train again"
    assert "It trains everything." in printed(explanation(detail(fleet, "a"), verbose=True))


def test_the_duration_is_given_in_words() -> None:
    exclusion = Exclusion("declined", "it rests", since=1000.0, until=1000.0 + 5 * 3600.0)
    assert not_asked(exclusion, 1000.0 + 2 * 3600.0) == "it rests (for 2 h, ends in 3 h)."
    assert not_asked(Exclusion("declined", "it rests"), 2000.0) == "it rests."


@pytest.mark.scenario
def test_a_training_device_is_not_over_budget_for_its_current_round(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=9))
    fleet.connected("a", "b")
    play(fleet, 1)
    device_changes.set_training_budget(fleet.shared, "a", 1.2 * cost_j(fleet, "a"))
    assert fleet.state() == "collecting"
    assert excluded(fleet) == {}
    for name in "ab":
        fleet.devices[name].deliver_update()
    fleet.run()
    assert excluded(fleet).keys() == {"a"}
