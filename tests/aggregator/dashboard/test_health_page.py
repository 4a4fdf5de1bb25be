"""The top of the overview in a real browser: a fall in accuracy, its button, and an empty job's problems."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import expect
from served import served
from support.fleets.api_contexts import TOKEN
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.rated_fleet import after_one_round, play
from support.servers.chromium import chromium

from bitfleet.aggregator.members import joining
from bitfleet.aggregator.planner.runs import ROUNDS

pytestmark = pytest.mark.processes


def test_the_faulty_device_is_named_first_and_one_button_undoes_its_harm(open_fleet: Opener, tmp_path: Path) -> None:
    fleet = after_one_round(open_fleet, tmp_path, 3)
    play(fleet, "d1")
    fleet.shared.approve = "manual"
    token = joining.create_token(fleet.shared, uses=1, ttl_s=60.0)
    joining.join(fleet.shared, device="new", public_key=bytes(32), token=token)
    fleet.context.store.close()
    with served(fleet.folder, "rated") as server, chromium() as browser:
        page = browser.new_page()

        def confirm(name: str) -> None:
            page.locator(".problem").get_by_role("button", name=name, exact=True).click()
            page.get_by_role("dialog").get_by_role("button", name=name, exact=True).click()
            expect(page.get_by_role("dialog")).to_be_hidden()

        page.goto(f"{server.url}/login")
        page.get_by_label("Token").fill(TOKEN)
        page.keyboard.press("Enter")
        expect(page.locator(".problem").first).to_contain_text("with version 2: d1 sent updates unlike all others")
        confirm("Roll back and quarantine")
        expect(page.get_by_text("Version 1 is current again")).to_be_visible()
        expect(page.locator(".problem").last).to_contain_text("d1 is in quarantine: suspected of lowering the accuracy")
        expect(page.get_by_text("Accuracy fell")).to_be_hidden()

        page.goto(f"{server.url}/job/night?next=/")  # which has no devices
        expect(page.locator(".problem").first).to_contain_text("new is waiting for approval")
        expect(page.get_by_text("Devices online")).to_be_hidden()
        expect(page.get_by_text("No devices yet")).to_be_hidden()


def test_the_models_page_has_a_row_for_each_rung_and_resets_their_training(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90), "W4A4": (86, 78)}, "abc")
    ladder.budget("c", 60)
    ladder.rest()
    top = ladder.released().version
    ladder.fleet.context.store.close()
    with served(ladder.fleet.folder, "ladder") as server, chromium() as browser:
        page = browser.new_page(viewport={"width": 390, "height": 844})
        page.goto(f"{server.url}/login")
        page.get_by_label("Token").fill(TOKEN)
        page.keyboard.press("Enter")
        expect(page.locator(".models .stat-value")).to_have_text(["90%", "86%"])
        expect(page.get_by_text("Latest rounds")).to_be_hidden()
        page.get_by_text("Mistakes, gains and rounds").click()
        expect(page.get_by_text("Latest rounds")).to_be_visible()
        page.get_by_role("link", name="Models").click()
        rungs = page.locator(".rungs tbody tr")
        expect(rungs).to_contain_text(
            [re.compile(each) for each in ("W8A8.*90%.*100 mJ.*2 devices", "W4A4.*86%.*1 device")]
        )
        expect(page.locator(".rungs")).to_contain_text("No device needs W1A4")
        expect(rungs.get_by_role("link", name="Download")).to_have_count(2)
        expect(page.get_by_role("heading", name=f"W8A8@8, version {top}")).to_be_visible()
        expect(page.get_by_text("current")).to_have_count(0)
        expect(page.get_by_text(f"300 pictures in 2 classes, with {ROUNDS} rounds of fine-tuning")).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth") == 390
        rungs.get_by_role("link", name="W4A4@8", exact=True).click()
        expect(page.get_by_text("with pretrained layers")).to_be_visible()
        page.get_by_role("button", name="Reset fine-tuning").click()
        page.get_by_role("dialog").get_by_role("button", name="Reset", exact=True).click()
        expect(page.get_by_text("Devices will get the pretrained network at W8A8")).to_be_visible()
