"""The page of a leaf aggregator at its root's address, in a real browser: one sign-in for the whole fleet."""

import time
from contextlib import suppress
from pathlib import Path

import pytest
from fleets import postgres
from fleets.plain_job import PLAIN_JOB
from playwright.sync_api import expect
from support.servers.chromium import chromium
from support.servers.programs import needs

from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import Device
from bitfleet.aggregator.transport.leaves.exchange import Exchange, ExchangeError
from bitfleet.simulation.local.processes import AggregatorApi, Children

pytestmark = pytest.mark.processes
NETWORK = "resnet18:width=0.0625,stem=3x3,input=1x8x8,classes=10"
WITHIN_S = 60.0


def wait_for_jobs(url: str) -> None:
    """Wait until the root has sent the jobs to its leaves."""
    exchange, give_up_at, jobs = Exchange(url), time.monotonic() + WITHIN_S, dict[str, int]()
    while not jobs:
        assert time.monotonic() < give_up_at
        with suppress(ExchangeError):
            jobs = exchange.changes()
        time.sleep(0.2)
    exchange.close()


def test_an_operator_signs_in_once_and_acts_at_a_leaf(tmp_path: Path) -> None:
    with postgres.running(needs("initdb")) as server, Children(tmp_path) as children:
        url = server.new_database()

        def started(name: str, settings: dict[str, str], job: dict[str, object]) -> AggregatorApi:
            child = children.start_aggregator(tmp_path / name, {"broker": "embedded", **settings}, job, name)
            return AggregatorApi.awaited(tmp_path / name / "aggregator", child, WITHIN_S)

        (tmp_path / "north" / "aggregator").mkdir(parents=True)
        (tmp_path / "root").mkdir()
        store = Store(tmp_path / "north" / "aggregator" / DATABASE)
        with store.transaction() as session:
            session.add(Device(id="attic", public_key=bytes(32), joined_at=1.0, seen_at=time.time(), session=0))
        store.close()
        root = started("root", {"leaves": url}, PLAIN_JOB | {"architecture": NETWORK, "min_devices": 9})
        wait_for_jobs(url)
        started("north", {"root": url, "leaf": "north"}, {})
        with chromium() as browser:
            page = browser.new_page()
            page.goto(f"{root.url}/login")
            page.get_by_label("Token").fill((tmp_path / "root" / "aggregator" / "admin-token").read_text())
            page.get_by_role("button", name="Sign in").click()
            page.get_by_role("link", name="north", exact=True).click()
            expect(page.get_by_text("leaf north")).to_be_visible()
            page.get_by_role("link", name="Devices", exact=True).click()
            page.get_by_role("link", name="attic").click()
            page.get_by_role("button", name="Rename").click()
            page.get_by_role("dialog").get_by_role("textbox").fill("Dachboden")
            page.keyboard.press("Enter")
            expect(page.get_by_role("heading", name="Dachboden")).to_be_visible()
            page.get_by_role("link", name="All leaves").click()
            expect(page).to_have_url(f"{root.url}/")
