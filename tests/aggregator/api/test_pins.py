"""Pins and rollbacks by command, over the API and from Python: what they do, and what they say."""

import re
from collections.abc import Iterator

import httpx
import pytest
from support.fleets.api_contexts import TOKEN, api_context_of, client_of, is_problem, run_command
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.pinned_fleet import learn_labels, pinnable_ladder, runs
from support.fleets.shared_starts import built_once

import bitfleet
from bitfleet.aggregator import devices
from bitfleet.aggregator.storage.tables import Audit, Device, KeyValue, Outgoing

pytestmark = pytest.mark.scenario


@pytest.fixture
@built_once
def ladder(open_fleet: Opener) -> Ladder:
    return pinnable_ladder(open_fleet)


@pytest.fixture
def http(ladder: Ladder) -> Iterator[httpx.Client]:
    with client_of(api_context_of(ladder.fleet)) as client:
        yield client


def said(http: httpx.Client, line: str) -> str:
    return " ".join(run_command(http, *line.split()).split())


def problems(http: httpx.Client) -> dict[str, dict[str, str]]:
    return {each["kind"]: each for each in http.get("/api/v1/problems").json()["problems"]}


@pytest.mark.smoke
def test_lists_status_and_explain_show_what_is_pinned_and_by_what(ladder: Ladder, http: httpx.Client) -> None:
    old = ladder.released().version
    assert f"The job is pinned to version {old}. a, b: still version {old}" in said(http, "job pin")
    assert "b follows the latest version" in said(http, "device pin b latest")
    new = learn_labels(ladder)
    assert runs(ladder) == {"a": old, "b": new}

    status = said(http, "status")
    assert f"fine-tuned, pinned version {old}: accuracy" in status
    assert "fine-tuned: accuracy" in status
    assert "The pinned version has arrived on 1 of 1 pinned device." in status
    assert re.search(rf" a .* {old} by job .* b .* latest ", said(http, "device list"))
    assert f"It is held at version {old} by the job's pin, and runs that file." in said(http, "explain a")
    assert "It follows the latest version, by its own pin." in said(http, "explain b")
    assert f"version {old}" in said(http, "job list")
    assert "the job" in said(http, "model list")
    assert f"pinned the model done version {old} " in said(http, "service audit")

    assert "It has arrived on 0 of 1 device so far." in said(http, "device unpin b")
    assert f"{old} by job, not arrived" in said(http, "device list")


def test_a_preview_changes_nothing_and_predicts_the_change(ladder: Ladder, http: httpx.Client) -> None:
    old = ladder.released().version
    learn_labels(ladder)

    def stored() -> object:
        rows = [(row.own_pin, row.pinned_version, row.decision) for row in ladder.fleet.rows(Device)]
        return rows, [len(ladder.fleet.rows(table)) for table in (Audit, Outgoing, KeyValue)]

    requests = {
        ("PUT", "/api/v1/pin"): {"version": old},
        ("POST", "/api/v1/bulk/change"): {"devices": ["a"], "change": {"action": "pin", "version": "latest"}},
    }
    for (method, path), body in requests.items():
        before = stored()
        preview = http.request(method, path, json=body | {"dry_run": True}).raise_for_status().json()
        assert stored() == before
        assert http.request(method, path, json=body).json() == preview
        ladder.rest()
    before = stored()
    assert "Dry run" in said(http, "job unpin --dry-run") + said(http, f"model rollback {old} --dry-run")
    assert stored() == before


def test_a_group_has_its_own_pin_and_leaving_it_says_so(ladder: Ladder, http: httpx.Client) -> None:
    old = ladder.released().version
    is_problem(http.put("/api/v1/pin", json={"group": "lab"}), 404, "no device is in group 'lab'")
    said(http, "device group a lab")
    assert f"Group lab is pinned to version {old}. a: still" in said(http, "job pin --group lab")
    new = learn_labels(ladder)
    assert runs(ladder) == {"a": old, "b": new}
    assert "This does not apply to a" in said(http, f"model rollback {old} --dry-run")
    assert f"A pin holds b at version {old}" in said(http, "device group b lab --dry-run")
    assert f"a loses its pin to version {old}" in said(http, "device group a hall --dry-run")
    assert "The pin of group lab is removed." in said(http, "job unpin --group lab")


def test_what_cannot_be_pinned_is_refused_and_logged(ladder: Ladder, http: httpx.Client) -> None:
    is_problem(http.put("/api/v1/devices/a/pin", json={"version": 999}), 404, "version 999 is not known")
    is_problem(http.put("/api/v1/devices/ghost/pin", json={}), 404, "not a member")
    is_problem(http.post("/api/v1/models/0/rollback"), 409, "knows no classes")
    is_problem(http.put("/api/v1/pin", json={"version": "latest"}), 409, "unpin it")
    is_problem(http.delete("/api/v1/pin"), 409, "the job is not pinned")
    actions = [row.action for row in ladder.fleet.rows(Audit) if row.outcome != "done"]
    assert actions == ["pin", "pin", "roll_back", "pin_job", "unpin_job"]
    for body in ({"version": -1}, {"version": True}, {"version": "next"}, {"dryrun": True}):
        assert http.put("/api/v1/pin", json=body).status_code == 422


def test_many_devices_are_pinned_in_turns_or_not_at_all(
    ladder: Ladder, http: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(devices, "PER_TURN", 1)
    old = ladder.released().version
    refused = http.post(
        "/api/v1/bulk/change", json={"devices": ["a", "b"], "change": {"action": "pin", "version": 999}}
    )
    is_problem(refused, 404, "version 999 is not known")
    assert "a, b are pinned to the files that they run" in said(http, "device pin a b")
    learn_labels(ladder)
    assert runs(ladder) == {"a": old, "b": old}


def test_a_pin_over_the_budget_warns_as_a_fixed_rung_does(ladder: Ladder, http: httpx.Client) -> None:
    said(http, "device pin a")
    warning = "On a, the pinned version is used although it is over the budget."
    assert warning in said(http, "budget a 60")
    assert warning in said(http, "device pin a --dry-run")
    ladder.rest()
    assert ladder.runs("a") == "W8A8"
    assert "pin the device to a version of a cheaper rung" in problems(http)["budget"]["remedy"]


def test_a_missing_class_and_an_old_agent_are_in_the_preview_and_the_problems(
    ladder: Ladder, http: httpx.Client
) -> None:
    old = ladder.released().version
    ladder.join("c")
    ladder.label("a", cat=range(20))
    ladder.rest()
    preview = said(http, f"model rollback {old} --dry-run")
    assert f"Version {old} does not know the class 'cat'." in preview
    assert "The agent of c is too old to hold a pin" in preview
    said(http, f"model rollback {old}")
    ladder.rest()
    found = problems(http)
    assert found["pin-lacks-class"]["summary"].endswith("does not know the class 'cat'")
    assert found["pin-not-held"]["devices"] == ["c"]
    said(http, "job unpin")
    assert not {"pin-lacks-class", "pin-not-held"} & problems(http).keys()


def test_forgetting_ends_a_pin_and_says_so_until_it_is_removed(ladder: Ladder, http: httpx.Client) -> None:
    old = ladder.released().version
    said(http, "job pin")
    said(http, "device pin a")
    preview = http.post("/api/v1/bulk/revoke", json={"devices": ["b"], "forget": True, "dry_run": True}).json()
    kept = "Their devices keep their files until there is a version that no forgotten device has taught."
    assert f"The pins to version {old} end. {kept}" in preview["warnings"]
    assert f"This ends 2 pins to those versions. {kept}" in said(http, "device forget b")
    assert f"The job is no longer held at version {old}" in said(http, "status")
    ended = [each for each in http.get("/api/v1/problems").json()["problems"] if each["kind"] == "pin-ended"]
    assert len(ended) == 2
    is_problem(http.post(f"/api/v1/models/{old}/rollback"), 409, "forgotten")
    for problem in ended:
        said(http, problem["command"].removeprefix("bitfleet "))
    assert "pin-ended" not in problems(http)


def test_a_version_may_be_any_integer_of_json(ladder: Ladder, http: httpx.Client) -> None:
    def status_for(version: object) -> int:
        change = {"action": "pin", "version": version}
        return http.post("/api/v1/bulk/change", json={"devices": ["a"], "change": change}).status_code

    assert [status_for(each) for each in (float(ladder.released().version), 1.5, True)] == [200, 422, 422]


def test_restoring_says_what_it_has_restored(ladder: Ladder, http: httpx.Client) -> None:
    old = ladder.released().version
    learn_labels(ladder)
    over_labels = said(http, f"model restore {old}")
    assert over_labels.startswith(f"no device changes: the layers of version {old} are in use already")
    assert f"bitfleet model rollback {old}" in over_labels

    versions = http.get("/api/v1/models").json()
    untuned = next(each["version"] for each in versions if each["exports"] and not each["trained_in"])
    said(http, "job pause")
    said(http, "device pin a")
    waiting = said(http, f"model restore {untuned}")
    assert "they have arrived on 0 of 1 device, and wait until rounds are resumed" in waiting
    assert "This does not reach 1 pinned device." in waiting


def test_python_pins_and_rolls_back(ladder: Ladder, http: httpx.Client) -> None:
    fleet = bitfleet.connect(str(http.base_url), token=TOKEN)
    old = ladder.released().version
    assert fleet.pin_job().devices == ("a", "b")
    fleet.pin("b", "latest")
    new = learn_labels(ladder)
    pins = [(each.pinned_version, each.pinned_by, each.has_pinned_file) for each in fleet.devices()]
    assert pins == [(old, "job", True), (None, "device", False)]
    assert fleet.pin_job(new).arrived == ()
    fleet.unpin("b")
    ladder.rest()
    assert fleet.roll_back(old).summary[0].startswith(f"a, b: version {new} → {old}")
    ladder.rest()
    assert fleet.roll_back(old).arrived == ("a", "b")
    fleet.unpin_job()
    ladder.rest()
    assert runs(ladder) == {"a": new, "b": new}
    with pytest.raises(bitfleet.Error, match="999 is not known"):
        fleet.pin("a", 999)
