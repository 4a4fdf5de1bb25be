"""Fixing a device's rung from its page and from Python, in a real browser."""

from pathlib import Path

import pytest
from playwright.sync_api import expect
from served import served
from support.fleets.api_contexts import TOKEN
from support.servers.chromium import chromium

import bitfleet

pytestmark = pytest.mark.processes


def test_a_rung_is_fixed_on_the_page_and_freed_from_python(tmp_path: Path) -> None:
    with served(tmp_path, "ladder") as server, chromium() as browser:
        server.tell("learn")
        fleet = bitfleet.connect(server.url, token=TOKEN)
        name = fleet.devices()[0].id
        page = browser.new_page(reduced_motion="reduce")
        page.goto(f"{server.url}/login?next=/devices/{name}")
        page.get_by_label("Token").fill(TOKEN)
        page.keyboard.press("Enter")
        page.get_by_role("button", name="Fix a rung").click()
        page.locator("[name=rung]").fill("W4A4")
        expect(page.get_by_role("dialog")).to_contain_text("is used once devices have measured it")
        page.get_by_role("button", name="Set rung").click()
        expect(page.get_by_role("row", name="fixed, being prepared")).to_be_visible()
        server.tell("learn")
        expect(page.get_by_role("row", name="fixed, runs")).to_be_visible()
        assert (fleet.devices()[0].fixed_rung, fleet.devices()[0].rung) == ("W4A4", "W4A4")

        with pytest.raises(bitfleet.Error, match="has no precision 'W9A9'"):
            fleet.set_rung(name, "W9A9")
        fleet.set_rung(name, None)
        expect(page.get_by_role("button", name="Fix a rung")).to_be_visible()
