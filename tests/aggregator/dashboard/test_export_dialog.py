"""Exporting a rung from the Models page, in a real browser."""

from hashlib import sha256
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import Page, expect
from served import served
from support.fleets.api_contexts import ADMIN
from support.servers.chromium import chromium

pytestmark = pytest.mark.processes


def choose(page: Page, api: httpx.Client, name: str, role: str) -> None:
    token = api.post("/api/v1/users", json={"name": name, "role": role}).json()["token"]
    page.context.clear_cookies()
    page.goto(str(api.base_url.join("/login?next=/models")))
    page.get_by_label("Token").fill(token)
    page.keyboard.press("Enter")
    page.get_by_role("button", name="Export a model").click()
    page.locator("[name=rung]").select_option("W4A4")
    page.locator("[name=board]").select_option("pi4")
    expect(page.get_by_role("dialog")).to_contain_text("on pi4 (predicted)")
    page.get_by_role("button", name="Export", exact=True).click()


def download(page: Page, name: str) -> bytes:
    with page.expect_download() as started:
        page.get_by_role("dialog").get_by_role("link", name=name).click()
    return started.value.path().read_bytes()


def test_only_an_operator_has_a_rung_made_and_gets_it_with_its_card(tmp_path: Path) -> None:
    with (
        served(tmp_path, "ladder") as server,
        httpx.Client(base_url=server.url, headers=ADMIN, trust_env=False, timeout=60) as api,
        chromium() as browser,
    ):
        server.tell("learn")
        page = browser.new_page(reduced_motion="reduce")
        dialog = page.get_by_role("dialog")
        choose(page, api, "vera", "viewer")
        expect(dialog).to_contain_text("requires the operator role")
        assert api.get("/api/v1/export?rung=W4A4").json()["state"] == "needs-request"

        choose(page, api, "olga", "operator")
        expect(dialog.get_by_role("progressbar")).to_be_visible()
        server.tell("learn")
        expect(dialog).to_contain_text("92% on validation pictures")
        assert sha256(download(page, "Download model")).hexdigest() in download(page, "Model card").decode()
