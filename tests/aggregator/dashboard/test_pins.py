"""An owner signs off a model from the page alone, in a real browser."""

import json

import pytest
from playwright.sync_api import expect
from served import PHONE, Served, Window
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.pinned_fleet import learn_labels, pinnable_ladder, runs
from support.fleets.shared_starts import built_once

pytestmark = pytest.mark.processes


@pytest.fixture
@built_once
def ladder(open_fleet: Opener) -> Ladder:
    return pinnable_ladder(open_fleet)


def deliver(server: Served, ladder: Ladder) -> None:
    with server.turn:
        ladder.step()


def choose(window: Window, version: int, button: str) -> None:
    """Press a button in the list of versions."""
    window.page.get_by_text("Earlier versions and changes").click()
    window.page.locator(f"#version-{version}").get_by_role("button", name=button).click()


def test_the_job_is_pinned_one_device_follows_and_the_pin_moves(ladder: Ladder, show) -> None:
    old = ladder.released().version
    server, window = show(ladder.fleet, "/models", viewport=PHONE)
    window.ask("Pin the job")
    window.sees(f"a, b: still version {old}")
    window.confirm()
    expect(window.notice).to_contain_text(f"The job is pinned to version {old}")
    deliver(server, ladder)
    expect(window.page.locator("#arrival")).to_contain_text("has arrived on 2 of 2 pinned devices")

    window.open("/devices/b")
    expect(window.page.locator("#pin")).to_contain_text(f"held at version {old} by the job's pin")
    window.ask("Follow the latest")
    window.confirm()
    expect(window.notice).to_contain_text("b follows the latest version")
    with server.turn:
        new = learn_labels(ladder)
    assert runs(ladder) == {"a": old, "b": new}

    window.open("/models")
    rows = window.page.locator("#pins tbody tr")
    expect(rows).to_have_count(2)
    expect(rows.filter(has_text=f"Version {new}")).to_contain_text("%")
    window.check_accessibility()
    window.ask("Move pin")
    window.sees(f"a: version {old} → {new}")
    window.sees("This does not apply to b")
    window.confirm()
    expect(window.notice).to_contain_text("It has arrived on 0 of 1 device so far")
    expect(window.notice).to_contain_text(f"a: version {old} → {new}")
    deliver(server, ladder)
    assert runs(ladder) == {"a": new, "b": new}

    window.open("/devices/b")
    window.ask("Unpin")
    window.confirm()
    expect(window.page.locator("#pin")).to_contain_text(f"held at version {new} by the job's pin")


def test_rolling_back_over_new_labels_gives_the_old_file_until_it_is_released(ladder: Ladder, show) -> None:
    old = ladder.released().version
    file = ladder.models["a"][-1].digest
    new = learn_labels(ladder)
    server, window = show(ladder.fleet, "/models")
    choose(window, old, "Roll back")
    window.sees(f"a, b: version {new} → {old}")
    window.confirm()
    expect(window.notice).to_contain_text(f"The job is rolled back to version {old}")
    with server.turn:
        newest = learn_labels(ladder, added=20)
    assert ladder.models["a"][-1].digest == file

    window.ask("Release rollback")
    window.confirm()
    window.sees("The job follows the latest version")
    deliver(server, ladder)
    assert runs(ladder) == {"a": newest, "b": newest}


def test_a_rollback_that_waits_for_a_device_says_so_until_it_has_arrived(ladder: Ladder, show) -> None:
    server, window = show(ladder.fleet, "/models")
    untuned = next(each["version"] for each in server.get("/models") if each["exports"] and not each["trained_in"])
    server.api.post("/rounds/pause").raise_for_status()
    with server.turn:
        ladder.sleep("b")
        ladder.fleet.run()
    choose(window, untuned, "Roll back")
    window.confirm()
    expect(window.notice).to_contain_text("It has arrived on 0 of 2 devices so far. b is offline")
    with server.turn:
        ladder.fleet.run()
        ladder.fleet.devices["b"].inbox.clear()
        ladder.step()
    window.open("/")
    window.sees("has arrived on 1 of 2 pinned devices; 1 is offline")
    with server.turn:
        ladder.wake("b")
        ladder.step()
    window.sees("has arrived on 2 of 2 pinned devices")
    assert runs(ladder) == {"a": untuned, "b": untuned}


def test_a_pinned_device_is_shown_with_the_accuracy_of_its_own_version(ladder: Ladder, show) -> None:
    server, window = show(ladder.fleet, "/models")
    untuned = next(each for each in server.get("/models") if each["exports"] and not each["trained_in"])
    server.api.post(f"/models/{untuned['version']}/rollback").raise_for_status()
    deliver(server, ladder)
    own = untuned["accuracy_record"]["value"]
    window.open("/devices/a")
    chart = json.loads(window.page.locator("[data-chart*=ladder]").get_attribute("data-chart"))
    assert own not in [rung["accuracy"] for rung in chart["rungs"]]
    assert [dot["accuracy"] for dot in chart["devices"]] == [own]
    assert server.get("/devices/a")["rung_accuracies"]["W8A8"]["value"] == own
    window.open("/models")
    expect(window.page.locator("#rungs")).to_contain_text(f"2 on version {untuned['version']}")


def test_models_says_that_forgetting_has_ended_the_pin_and_withheld_its_version(ladder: Ladder, show) -> None:
    old = ladder.released().version
    server, window = show(ladder.fleet, "/models")
    window.ask("Pin the job")
    window.confirm()
    expect(window.notice).to_contain_text("The job is pinned")
    server.api.post("/bulk/revoke", json={"devices": ["b"], "forget": True}).raise_for_status()
    window.open(f"/models?version={old}")
    expect(window.page.locator("#pins")).to_contain_text(f"no longer held at version {old}")
    expect(window.page.locator("#pins")).not_to_contain_text("follows the latest")
    expect(window.page.locator("#version")).to_contain_text("This version is withheld")
