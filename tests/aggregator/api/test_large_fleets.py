"""Work on all devices of a large fleet is done in turns. Here, a turn has two devices."""

from collections.abc import Callable
from dataclasses import replace
from itertools import count
from unittest.mock import Mock

import pytest
from support.fleets.api_contexts import ADMIN, api_context_of, client_of, is_problem, run_command
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import LADDER, Ladder
from support.fleets.solved_fleet import problems, ready

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.control import bulk
from bitfleet.aggregator.errors import Busy, CommandRefused
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.roles import Actor, Role
from bitfleet.aggregator.scheduler import decisions, energy_ledger
from bitfleet.aggregator.storage import audit, entries
from bitfleet.aggregator.storage.tables import Audit, Device

pytestmark = pytest.mark.scenario

NAMES = list("abcde")
RIGHT = {"W8A8": (96,), "W4A4": (92,), "W1A4": (80,)}
INCOMPLETE = Kind.INCOMPLETE_CHANGE
LOWER = {"devices": NAMES, "change": {"action": "set_budget", "joules_per_day": 60}}


def started(ladder: Ladder) -> Ladder:
    for name in NAMES:
        ladder.join(name)
    ladder.rest()
    return ladder


@pytest.fixture
def ladder(open_fleet: Opener, monkeypatch: pytest.MonkeyPatch) -> Ladder:
    monkeypatch.setattr(devices, "PER_TURN", 2)
    return started(Ladder.of(open_fleet, RIGHT, "", training_share=0.0))


def budgets(ladder: Ladder) -> list[float | None]:
    return [row.budget_j_per_day for row in ladder.fleet.rows(Device)]


def outcome(ladder: Ladder, action: str) -> str:
    _, first = min((row.id, row.outcome) for row in ladder.fleet.rows(Audit) if row.action == action)
    return first


def failing_after(turns: int) -> Callable:
    """Stands for a coordinator that ends after so many commands."""
    left = iter(range(turns))

    def submit(run, patience_s=0.0):
        if next(left, None) is None:
            raise Busy("the aggregator is stopping")
        return run()

    return submit


def test_a_change_in_turns_has_the_effect_and_the_answer_of_one_made_at_once(ladder: Ladder) -> None:
    audited = len(ladder.fleet.rows(Audit))
    with client_of(api_context_of(ladder.fleet)) as http:
        preview = http.post("/api/v1/bulk/change", json=LOWER | {"dry_run": True}, headers=ADMIN).json()
        assert http.post("/api/v1/bulk/change", json=LOWER, headers=ADMIN).json() == preview
    assert len(ladder.fleet.rows(Audit)) == audited + 1
    ladder.rest()
    assert [ladder.models[name][-1].precision for name in NAMES] == ["W4A4"] * 5


def test_a_label_that_changes_no_accuracy_does_not_choose_all_rungs_again(ladder: Ladder, monkeypatch) -> None:
    before = ladder.released().version
    choose_again = Mock(wraps=decisions._choose_again)
    monkeypatch.setattr(decisions, "_choose_again", choose_again)
    ladder.label("a", ant=range(51))
    ladder.rest()
    assert all(ladder.models[name][-1].version > before for name in NAMES)
    choose_again.assert_not_called()


def test_a_change_that_is_refused_for_one_device_is_made_for_none(ladder: Ladder, monkeypatch) -> None:
    monkeypatch.setattr(devices, "PORTION", 2)
    ladder.fleet.devices["e"].say_birth(precisions=("W8A8",))
    with client_of(api_context_of(ladder.fleet)) as http:
        body = {"devices": NAMES, "change": {"action": "set_rung", "rung": "W4A4"}}
        is_problem(http.post("/api/v1/bulk/change", json=body, headers=ADMIN), 409, "e cannot run")
    assert not any(row.fixed_rung for row in ladder.fleet.rows(Device))


@pytest.mark.parametrize("on_postgres", [False, pytest.param(True, marks=pytest.mark.processes)])
def test_an_interrupted_change_is_completed(open_fleet: Opener, monkeypatch, request, on_postgres: bool) -> None:
    monkeypatch.setattr(devices, "PER_TURN", 2)
    database = {"database": request.getfixturevalue("server").new_database()} if on_postgres else {}
    ladder = started(Ladder(ready(open_fleet(LADDER, **database)), RIGHT))
    with client_of(api_context_of(ladder.fleet, submit=failing_after(2))) as http:
        assert http.post("/api/v1/bulk/change", json=LOWER, headers=ADMIN).status_code == 503
    assert budgets(ladder).count(60) == 2
    assert outcome(ladder, "set_budget") == "incomplete: it is still running"

    restarted = api_context_of(ladder.fleet)
    with client_of(restarted) as http:
        other = http.put("/api/v1/devices/e/budget", json={"joules_per_day": 30}, headers=ADMIN)
        is_problem(other, 409, "an earlier change has yet to reach 3 devices")
    assert [bulk.resume(restarted) for _ in range(3)] == [True, True, False]
    assert (budgets(ladder), outcome(ladder, "set_budget")) == ([60] * 5, "done")


def interrupted(ladder: Ladder, body: dict, path: str = "change") -> ApiContext:
    """Return the API of an aggregator that has restarted after the first two devices."""
    with client_of(api_context_of(ladder.fleet, submit=failing_after(2))) as http:
        assert http.post(f"/api/v1/bulk/{path}", json=body, headers=ADMIN).status_code == 503
    return api_context_of(ladder.fleet)


@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_a_change_that_is_rejected_half_way_is_a_problem_until_it_is_repeated(ladder, is_of_earlier_release) -> None:
    body = {"devices": NAMES, "change": {"action": "set_rung", "rung": "W4A4"}}
    restarted = interrupted(ladder, body)
    if is_of_earlier_release:
        with ladder.fleet.shared.store.transaction() as session:
            pending = entries.PENDING_CHANGE.get(session, entries.FLEET)
            audit.set_outcome(session, pending.audit_id, audit.DONE)
            entries.PENDING_CHANGE.put(session, replace(pending, audit_id=0), entries.FLEET)
        ladder.fleet.upgrade()
        restarted = api_context_of(ladder.fleet)
    ladder.fleet.devices["c"].say_birth(precisions=("W8A8",))
    assert not bulk.resume(restarted)
    assert outcome(ladder, "set_rung").startswith("incomplete for 3 devices: c cannot run")
    assert problems(ladder.fleet)[INCOMPLETE].summary.startswith("A change of the rung has not reached 3 devices: c")
    with client_of(restarted) as http:
        run_command(http, "budget", "c", "60")
        run_command(http, "rung", "d", "e", "W4A4")
        assert problems(ladder.fleet)[INCOMPLETE].devices == ("c",)
        run_command(http, "rung", "c", "W8A8")
    assert INCOMPLETE not in problems(ladder.fleet)


def test_a_change_that_keeps_failing_is_reported_and_then_given_up(ladder: Ladder, monkeypatch) -> None:
    restarted = interrupted(ladder, LOWER)
    monkeypatch.setattr(energy_ledger, "renew_usage", Mock(side_effect=ZeroDivisionError))
    for _ in range(bulk.MOST_FAILURES):
        with pytest.raises(ZeroDivisionError):
            bulk.resume(restarted)
        assert "ZeroDivisionError" in problems(ladder.fleet)[INCOMPLETE].summary
    assert not bulk.resume(restarted)
    with client_of(restarted) as http:
        assert "It has not reached 3 devices: c, d, e" in run_command(http, "cancel-change")
        is_problem(http.post("/api/v1/bulk/cancel", headers=ADMIN), 409, "nothing to cancel")
    assert INCOMPLETE not in problems(ladder.fleet)
    assert outcome(ladder, "set_budget") == "incomplete for 3 devices: ZeroDivisionError; see the log"


def test_a_running_change_that_is_cancelled_says_so(ladder: Ladder) -> None:
    commands = count()

    def submit(run, patience_s=0.0):
        if next(commands) == 2:
            bulk.cancel(api_context_of(ladder.fleet).serving(Actor("ann", Role.OPERATOR)))
        return run()

    with client_of(api_context_of(ladder.fleet, submit=submit)) as http:
        is_problem(http.post("/api/v1/bulk/change", json=LOWER, headers=ADMIN), 409, "cancelled after 2 devices")
    assert budgets(ladder).count(60) == 2
    assert outcome(ladder, "set_budget") == "incomplete for 3 devices: ann cancelled it"


def test_only_an_administrator_cancels_a_removal(ladder: Ladder) -> None:
    restarted = interrupted(ladder, {"devices": NAMES}, "revoke")
    with pytest.raises(CommandRefused, match="requires the admin role"):
        bulk.cancel(restarted.serving(Actor("ann", Role.OPERATOR)))
    assert bulk.cancel(restarted.serving(Actor("bob", Role.ADMIN))) == ["c", "d", "e"]


def test_a_brief_status_has_the_totals_and_the_devices_with_problems(ladder: Ladder, monkeypatch) -> None:
    monkeypatch.setattr("bitfleet.aggregator.api.queries.fleet.PORTION", 2)
    ladder.budget("d", 1)
    ladder.rest()
    with client_of(api_context_of(ladder.fleet)) as http:
        whole = http.get("/api/v1/status").json()
        brief = http.get("/api/v1/status?brief=true").json()
    assert [each["id"] for each in whole["live"]] == NAMES
    assert brief == whole | {"live": [whole["live"][3]], "unlisted": 4}
