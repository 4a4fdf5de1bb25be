"""Several devices are changed at once, over the API and by command, and a preview predicts the effect."""

import json
import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest
from sqlalchemy import select
from support.fleets.api_contexts import ADMIN, TOKEN, api_context_of, client_of, is_problem, run_command
from support.fleets.fleet import JOB, Fleet, Opener

from bitfleet.aggregator.api import users
from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.api.views.changes import SetBudget
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.storage.tables import Applicant, Audit, Device, Export, Outgoing

ACCURACIES = {"W8A8": 0.986, "W4A8": 0.95, "W2A8": 0.8, "W1A8": 0.117}


@pytest.fixture(scope="module")
def rated(tmp_path_factory: pytest.TempPathFactory) -> Fleet:
    """`a` and `b` run W8A8; three other devices have trained the other precisions."""
    job = replace(JOB, min_devices=4)
    fleet = Fleet(tmp_path_factory.mktemp("rated"), job, {"night": replace(JOB, groups=("cellar",))})
    fleet.connected("a", "b")
    for precision in ("W4A8", "W2A8", "W1A8"):
        fleet.connected(precision.lower(), precisions=(precision,))
    fleet.complete()
    with fleet.context.store.transaction() as session:
        for export in session.scalars(select(Export)):
            export.accuracy = ACCURACIES[export.precision]
        session.get_one(Device, "a").display_name = "Küche"
        session.get_one(Device, "a").group = session.get_one(Device, "b").group = "lab"
    return fleet


@pytest.fixture
def fleet(rated: Fleet, tmp_path: Path) -> Iterator[Fleet]:
    fleet = rated.copied(tmp_path / "fleet")
    yield fleet
    fleet.context.store.close()


@pytest.fixture
def http(fleet: Fleet) -> Iterator[httpx.Client]:
    with client_of(api_context_of(fleet)) as client:
        client.headers.update(ADMIN)
        yield client


def budget(joules: float) -> dict[str, Any]:
    return {"action": "set_budget", "joules_per_day": joules}


def stored(fleet: Fleet) -> Any:
    devices = [
        (row.job, row.group, row.decision, row.budget_j_per_day, row.quarantined, row.revoked)
        for row in fleet.rows(Device)
    ]
    return devices, len(fleet.rows(Audit)), len(fleet.rows(Outgoing))


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("path", "body", "words"),
    [
        ("change", {"change": budget(10)}, "W8A8 → W1A8 (1-bit weights), accuracy 98.6% → 11.7%. Whole day: 64 → 8"),
        ("change", {"change": {"action": "set_group", "group": "cellar"}}, "in job night, accuracy not measured"),
        ("change", {"change": {"action": "quarantine", "reason": "x"}}, "job main with 3 devices, and a round needs 4"),
        ("revoke", {"forget": True}, "The fleet loses 2 devices with 200 pictures"),
    ],
)
def test_a_preview_changes_nothing_and_predicts_the_change(
    http: httpx.Client, fleet: Fleet, path: str, body: dict[str, Any], words: str
) -> None:
    before = stored(fleet)
    preview = http.post(f"/api/v1/bulk/{path}", json=body | {"devices": ["Küche", "a", "b"], "dry_run": True}).json()
    assert words in " ".join(preview["summary"] + preview["warnings"])
    assert stored(fleet) == before
    assert http.post(f"/api/v1/bulk/{path}", json=body | {"groups": ["lab"]}).json() == preview
    assert sum(old != new for old, new in zip(before[0], stored(fleet)[0], strict=True)) == 2
    (entry,) = fleet.rows(Audit)[before[1] :]
    assert entry.detail["devices"] == ["a", "b"]


@pytest.mark.scenario
def test_one_mistake_changes_no_device(http: httpx.Client, fleet: Fleet) -> None:
    before = stored(fleet)[0]
    for mistake, status, words in (
        ({"devices": ["a", "ghost", "typo"]}, 404, "devices 'ghost', 'typo' are not members"),
        ({"groups": ["lap"]}, 404, "no device is in group 'lap'"),
        ({"groups": [""]}, 404, "no device is in group ''"),
        ({"devices": []}, 404, "no device is selected"),
        ({"dryrun": True}, 422, "dryrun"),
        ({"change": budget(-1)}, 422, "expected 0 or more"),
        ({"change": {"action": "release"}}, 409, "none of these devices is in quarantine"),
    ):
        body = {"devices": ["a", "b"], "change": budget(1.5)} | mistake
        is_problem(http.post("/api/v1/bulk/change", json=body), status, words)
    assert stored(fleet)[0] == before


@pytest.mark.scenario
def test_only_admins_remove_devices(http: httpx.Client, fleet: Fleet) -> None:
    operator, lab = {"Authorization": f"Bearer {users.add_user(fleet.shared, 'ada', 'operator')}"}, {"groups": ["lab"]}
    is_problem(http.post("/api/v1/bulk/revoke", json=lab, headers=operator), 403, "requires the admin role")
    disguised = lab | {"change": {"action": "revoke"}}
    is_problem(http.post("/api/v1/bulk/change", json=disguised, headers=operator), 422, "revoke")
    assert not fleet.device("a").revoked


@pytest.mark.scenario
def test_commands_name_the_budget_that_would_work(http: httpx.Client, fleet: Fleet) -> None:
    assert "No precision fits the budget of a. The smallest budget that works is 8 J/day." in run_command(
        http, "budget", "a", "0.5"
    )
    printed = run_command(http, "budget", "--group", "lab", "8", "--dry-run")
    assert "The next better precision, W2A8 (80.0%), needs 16 J/day." in printed
    assert "Accuracy falls by more than 10 points on b." in printed
    assert "No precision fits" not in printed
    assert fleet.device("b").precision == "W8A8"
    assert "a, b each have an energy budget of 16 J/day" in run_command(http, "budget", "a", "b", "16")
    assert {fleet.device(name).precision for name in "ab"} == {"W2A8"}
    assert any(row.topic.endswith("/b/offer") for row in fleet.rows(Outgoing))
    run_command(http, "budget", "a", "b", "own")
    assert {fleet.device(name).precision for name in "ab"} == {"W8A8"}


@pytest.mark.scenario
def test_commands_select_and_filter_by_group(http: httpx.Client) -> None:
    run_command(http, "group", "w1a8", "w2a8", "yard")
    run_command(http, "quarantine", "a", "--group", "yard", "--reason", "wet")
    listed = run_command(http, "device", "list", "--status", "quarantined", "--group", "yard")
    assert [name in listed for name in ("w1a8", "w2a8", "w4a8", "Küche")] == [True, True, False, False]
    assert run_command(http, "release", "--group", "lab").startswith("a is out of quarantine")
    assert "w1a8, w2a8 are revoked" in run_command(http, "revoke", "--group", "yard")
    assert run_command(http, "device", "list", "--group", "yard") == "No matching device.\n"
    is_problem(http.get("/api/v1/devices?precision=foo"), 422, "precision")
    assert http.get("/api/v1/devices?precision=W99A8").json() == []


@pytest.mark.processes
@pytest.mark.parametrize(("answer", "precision"), [(b"n\n", "W8A8"), (b"y\n", "W1A8")])
def test_a_terminal_shows_the_effect_and_asks(http: httpx.Client, fleet: Fleet, answer: bytes, precision: str) -> None:
    keyboard, terminal = pty.openpty()
    os.write(keyboard, answer)
    command = [Path(sys.executable).with_name("bitfleet"), "budget", "a", "b", "1"]
    environment = os.environ | {"BITFLEET_URL": str(http.base_url), "BITFLEET_TOKEN": TOKEN}
    done = subprocess.run(command, stdin=terminal, env=environment, capture_output=True, text=True, check=False)
    os.close(keyboard)
    os.close(terminal)
    assert done.stdout.index("98.6% → 11.7%") < done.stdout.index("Continue?")
    assert fleet.device("b").precision == precision


@pytest.mark.smoke
def test_devices_that_change_together_share_the_fleets_limit(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, fleet_j_per_day=96.0))
    fleet.connected("a", "b", "c")
    device_changes.apply(fleet.shared, ["a", "b", "c"], SetBudget(action="set_budget", joules_per_day=8.0))
    lifted = SetBudget(action="set_budget", joules_per_day=None)
    preview = device_changes.preview(fleet.shared, ["a", "b"], lifted)
    assert 16 < sum(effect.after.j_per_day for effect in preview.effects) <= 96 - 8
    assert device_changes.apply(fleet.shared, ["a", "b"], lifted) == preview


@pytest.mark.scenario
def test_an_empty_list_names_the_device_that_waits_for_approval(open_fleet: Opener) -> None:
    fleet = open_fleet()
    with fleet.shared.store.transaction() as session:
        session.add(Applicant(device="first", public_key=bytes(32), asked_at=1.0))
    with client_of(api_context_of(fleet)) as http:
        assert "bitfleet device approve first" in run_command(http, "device", "list")


@pytest.mark.scenario
def test_forgetting_a_removed_device_keeps_newer_join_tokens_valid(http: httpx.Client, fleet: Fleet) -> None:
    with fleet.shared.store.transaction() as session:
        row = session.get_one(Device, "a")
        row.revoked, row.released_at = True, 1.0
    http.post("/api/v1/bulk/revoke", json={"devices": ["a"], "forget": True}).raise_for_status()
    assert fleet.device("a").released_at == 1.0  # only tokens created after this time can reuse the id


@pytest.mark.scenario
def test_a_mistyped_device_gets_a_suggestion(fleet: Fleet) -> None:
    fleet.join("cellar")
    with client_of(api_context_of(fleet)) as http:
        is_problem(http.get("/api/v1/devices/celar"), 404, "did you mean cellar?")
    with pytest.raises(CommandRefused, match="did you mean cellar"):
        device_changes.set_budget(fleet.shared, "celar", 30)


LATIN_1 = "Küche".encode("latin-1").decode(errors="surrogateescape")


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PUT", "/devices/a/name", {"name": LATIN_1}),
        ("POST", "/tokens", {"group": LATIN_1}),
        ("POST", "/jobs", {"name": "day", "groups": ["hall", LATIN_1]}),
    ],
)
def test_text_from_a_terminal_in_latin_1_is_rejected(http: httpx.Client, method: str, path: str, body: object) -> None:
    headers = {"Content-Type": "application/json"}
    answer = http.request(method, f"/api/v1{path}", content=json.dumps(body), headers=headers)
    is_problem(answer, 422, "'K?che' is not valid UTF-8")
