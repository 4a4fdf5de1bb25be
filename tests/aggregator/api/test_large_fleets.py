"""Work on all devices of a large fleet is done in turns. Here, a turn has two devices."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest
from support.fleets.api_contexts import ADMIN, api_context_of, client_of, is_problem
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import LADDER, Ladder
from support.fleets.solved_fleet import ready

from aggregator import devices
from aggregator.api import _large_changes, summaries
from aggregator.coordinator import Busy
from aggregator.ladder import assignment
from aggregator.storage.tables import Audit, Device

pytestmark = pytest.mark.scenario

NAMES = list("abcde")
RIGHT = {"W8A8": (96,), "W4A4": (92,), "W1A4": (80,)}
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
    choose_again = Mock(wraps=assignment._choose_again)
    monkeypatch.setattr(assignment, "_choose_again", choose_again)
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

    restarted = api_context_of(ladder.fleet)
    with client_of(restarted) as http:
        other = http.put("/api/v1/devices/e/budget", json={"joules_per_day": 30}, headers=ADMIN)
        is_problem(other, 409, "an earlier change has yet to reach 3 devices")
    assert [_large_changes.resume(restarted) for _ in range(3)] == [True, True, False]
    assert budgets(ladder) == [60] * 5


def test_a_brief_status_has_the_totals_and_the_devices_with_problems(ladder: Ladder, monkeypatch) -> None:
    monkeypatch.setattr(summaries, "PORTION", 2)
    ladder.budget("d", 1)
    ladder.rest()
    with client_of(api_context_of(ladder.fleet)) as http:
        whole = http.get("/api/v1/status").json()
        brief = http.get("/api/v1/status?brief=true").json()
    assert [each["id"] for each in whole["live"]] == NAMES
    assert brief == whole | {"live": [whole["live"][3]], "unlisted": 4}
