"""The web page in a real browser, which can reach only this machine.

Most tests share one server. Its fleet has a job `main` with history, and a job `night` without devices.
"""

import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import datetime
from pathlib import Path
from urllib.parse import urlsplit
from zoneinfo import ZoneInfo

import httpx
import pytest
import troubles
from made_up_fleet import made_up_fleet, report_training
from playwright.sync_api import Browser, expect
from served import DESKTOP, PHONE, ZONE, Served, Window, served, window_on
from sqlalchemy import text
from support.fleets.api_contexts import TOKEN, api_context_of, client_of
from support.fleets.fleet import Fleet
from support.inputs.bundles import small_bundle
from support.servers.ingress_proxy import PATH, ingress
from support.servers.nginx import PREFIX, proxied

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.dashboard.overview import AWAITED
from bitfleet.aggregator.dashboard.proxies import Ingress
from bitfleet.aggregator.problems import Kind
from bitfleet.aggregator.roles import Role
from bitfleet.aggregator.transport.certificates import Keyring

pytestmark = pytest.mark.processes
MAX_CLICKS = 4
LONGEST = "the-longest-name-that-a-device-can-have-has-sixty-four-characters"[:64]
PAGES = {
    "/": "Needs attention",
    f"/devices?name={LONGEST}": LONGEST,
    "/devices/pi-kitchen-2": "Why 4-bit weights?",
    "/devices/pi-hall-2": "its lens \\u202eis covered",
    "/devices/nobody": "is named nobody",
    "/rounds?show=9": "aborted by the operator",
    "/rounds/13?show=4": "Late updates",
    "/models?show=3": "Download",
    "/energy?show=3": "Which devices use the most?",
    "/energy?device=pi-kitchen-2": "Where did the energy go in the last 24 hours?",
    "/agents?show=3": "manual only",
    "/users": "Users",
    "/log": "Log",
}
"""Pages, and words that each shows once it is drawn."""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    fleet = made_up_fleet(tmp_path_factory.mktemp("page"))
    fleet.join(LONGEST)
    fleet_commands.set_group(fleet.shared, LONGEST, "main")
    with served(fleet) as server:
        yield server
    fleet.context.store.close()


@pytest.fixture
def window(browser: Browser, server: Served) -> Iterator[Window]:
    """A fresh window of the administrator."""
    with window_on(browser, server.url) as window:
        yield window


@contextmanager
def task(window: Window) -> Iterator[None]:
    """Check that an operator who starts on the overview needs only a few clicks for the block."""
    window.page.get_by_role("link", name="Overview").click()
    window.clicks = 0
    yield
    assert window.clicks <= MAX_CLICKS


# --- looking ---


@pytest.mark.parametrize("dark", [False, True])
def test_pages_fit_and_are_accessible_on_a_desktop_and_a_phone(window: Window, server: Served, *, dark: bool) -> None:
    """Each case checks half of the pages, since axe is slow."""
    window.page.emulate_media(color_scheme="dark" if dark else "light")
    for path, words in list(PAGES.items())[dark::2]:
        window.open(path)
        window.sees(words)
        for size in (DESKTOP, PHONE) if dark else (PHONE, DESKTOP):
            window.page.set_viewport_size(size)
            assert window.page.evaluate("document.documentElement.scrollWidth") == size["width"], f"{path} at {size}"
        window.check_accessibility()
        assert window.trouble == [], path


def test_a_chart_does_not_widen_the_page_until_it_is_drawn_again(window: Window) -> None:
    window.open("/models")
    expect(window.page.locator(".chart svg")).to_be_visible()
    narrowed = (
        "document.getElementById('main').style.width = '342px', document.querySelector('.card:has(svg)').scrollWidth"
    )
    assert window.page.evaluate(narrowed) <= 342


def test_it_shows_what_the_api_says(window: Window, server: Served) -> None:
    device = server.get("/devices/pi-kitchen-2")
    (model, *_) = server.get("/models")
    exports = {export["precision"]: export for export in model["exports"]}
    tasks = server.get("/rounds")[-1]["tasks"]
    window.open("/")
    window.sees(f"and {tasks['offered'] + tasks['uploading'] - AWAITED} more")
    window.open("/devices/pi-kitchen-2")
    window.sees(device["reason"])
    for need in device["decision"]["needs"]:
        row = window.page.get_by_role("row").filter(has_text=need["precision"])
        expect(row).to_contain_text(f"{need['accuracy']:.1%}")
    file = window.page.get_by_role("link", name=f"Download model-{model['version']}-{device['precision']}.onnx")
    assert file.get_attribute("href") == f"/api/v1/blobs/{exports[device['precision']]['digest']}/onnx"


def test_it_says_how_good_the_model_is(window: Window) -> None:
    window.open("/")
    window.sees("95% on similar pictures")
    window.sees("To measure the accuracy, add pictures of another day")
    window.sees("22 of 220 '0' are mistaken for '1'")
    window.follow("All classes")
    expect(window.page.get_by_role("row").filter(has_text="1 (")).to_contain_text("198 of 220")


def test_times_use_the_browsers_zone_and_keep_updating(window: Window, server: Served) -> None:
    seen_at = server.get("/devices/pi-kitchen-6")["seen_at"]
    window.open("/devices/pi-kitchen-6")
    age = window.page.locator("time[data-shape=for]").first
    before = age.inner_text()
    expect(age).to_have_attribute("title", re.compile(f"{datetime.fromtimestamp(seen_at, ZoneInfo(ZONE)):%H:%M:%S}"))
    expect(age).not_to_have_text(before)


def test_a_list_is_filtered_and_sorted_by_its_address(window: Window) -> None:
    window.open("/devices?precision=W1A8")
    page, rows = window.page, window.page.locator("tbody tr")
    expect(rows).to_have_count(5)
    page.get_by_label("Name").type("hall")
    expect(rows).to_have_count(1)
    page.get_by_label("Weights").select_option("")
    expect(rows).to_have_count(5)
    page.get_by_role("link", name="Precision").click()
    expect(rows.first).to_contain_text("1-bit")
    page.get_by_role("link", name="Precision").click()
    expect(rows.first).to_contain_text("8-bit")
    page.reload()
    expect(rows.first).to_contain_text("8-bit")
    expect(page.get_by_label("Name")).to_have_value("hall")
    page.go_back()
    expect(rows.first).to_contain_text("1-bit")
    page.get_by_role("link", name="Quarantined").click()
    expect(rows).to_have_count(1)
    page.get_by_label("Name").fill("nothing like it")
    window.sees("No matching device")


def test_the_last_filter_is_shown_even_if_an_earlier_one_is_slow(window: Window) -> None:
    held = []
    window.open("/devices")
    window.page.route("**/devices?name=c", lambda route: held.append(route))  # noqa: PLW0108 (no builtins)
    with window.page.expect_event("requestfailed"):
        window.page.get_by_role("searchbox", name="Name").press_sequentially("cam-gate-5")
    expect(window.page.locator("#devices tbody tr")).to_have_count(1)


def test_it_works_under_a_path_of_a_reverse_proxy(window: Window, server: Served, tmp_path: Path) -> None:
    window.page.context.clear_cookies()
    with proxied(server.url, tmp_path) as proxy:
        url = proxy + PREFIX
        window.page.goto(f"{url}/devices?status=offline")
        window.sign_in()
        expect(window.page).to_have_url(f"{url}/devices?status=offline")
        window.page.get_by_role("link", name="cam-gate-2").click()
        window.sees("Why 1-bit weights?")
        window.ask("Rename")
        window.page.keyboard.type("Tor\n")
        expect(window.page.get_by_role("heading", level=1)).to_have_text("Tor")
        assert server.get("/devices/cam-gate-2")["display_name"] == "Tor"
        window.follow("Models")
        expect(window.page.locator(".chart svg")).to_be_visible()
        window.press("Sign out")
        expect(window.page).to_have_url(f"{url}/login?next=/")
        window.page.goto("about:blank")  # before the proxy stops, which the page would report as an error


def test_it_works_in_a_frame_of_home_assistant(fleet: Fleet, browser: Browser) -> None:
    fleet.join("attic")

    def behind_supervisor(app) -> None:
        supervisor = "172.30.32.1"  # from X-Forwarded-For, which the server believes on this machine
        app.add_middleware(Ingress, supervisor, lambda _: Role.OPERATOR, "https://home.example:8700")

    with served(fleet, behind_supervisor) as server, ingress(server.url, "127.0.0.1") as url:
        with window_on(browser, url, token="") as window:
            window.page.context.add_cookies([{"name": "user", "value": "anna", "url": url}])
            asked = []
            window.page.on("request", lambda request: asked.append(urlsplit(request.url).path))
            window.open("/")
            frame = window.page.frame_locator("iframe")
            expect(frame.get_by_text("anna@home-assistant, operator")).to_be_visible()
            expect(frame.get_by_text("Sign out")).to_have_count(0)
            frame.get_by_role("link", name="Devices", exact=True).click()
            frame.get_by_role("button", name="Add devices").click()
            frame.get_by_role("button", name="Create token").click()
            expect(frame.get_by_role("dialog")).to_contain_text("--aggregator https://home.example:8700 ")
            frame.get_by_role("button", name="Done").click()
            fleet.join("cellar")
            expect(frame.get_by_role("link", name="cellar")).to_be_visible()
        assert {path for path in asked if not path.startswith(f"{PATH}/")} == {"/"}
    with client_of(api_context_of(fleet)) as http:
        assert [each["who"] for each in http.get("/api/v1/audit?action=create_token").json()] == ["anna@home-assistant"]


def test_more_tabs_than_connections_stay_live(window: Window, server: Served) -> None:
    """A browser opens at most six connections to a host."""
    tabs = [window.page.context.new_page() for _ in range(7)]
    for tab in tabs:
        tab.goto(f"{server.url}/users")
    server.add_user("tabs", "viewer")
    for tab in tabs:
        expect(tab.get_by_role("cell", name="tabs")).to_be_visible()


def test_a_live_update_keeps_the_focus_the_input_and_what_is_open(window: Window, server: Served) -> None:
    page = window.page
    window.open("/devices")
    page.get_by_role("searchbox", name="Name").press_sequentially("pi-hall")
    expect(page.locator("#devices tbody tr")).to_have_count(5)
    page.get_by_label("Select pi-hall-3").check()
    page.get_by_label("Name").focus()
    page.keyboard.press("Home")
    server.api.put("/devices/pi-hall-1/name", json={"name": "Flur"})
    window.sees("Flur")
    expect(page.get_by_label("Select pi-hall-3")).to_be_checked()
    page.keyboard.type("x")
    expect(page.get_by_label("Name")).to_have_value("xpi-hall")

    window.open("/devices/pi-hall-1")
    page.get_by_text("More about this device").click()
    window.button("Change group").focus()
    server.api.post("/devices/pi-hall-1/quarantine", json={"reason": "<i>wet</i>"})
    window.sees("in quarantine: <i>wet</i>")
    expect(window.button("Change group")).to_be_focused()
    window.sees("Energy meters")
    server.api.post("/devices/pi-hall-1/release")


def test_a_session_over_https_stays_there(server: Served, tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "tls", "test", (), time.time)
    with proxied(server.url, tmp_path, keyring=keyring) as url:
        context = keyring.client_context()
        answer = httpx.post(f"{url}{PREFIX}/login", data={"token": TOKEN}, verify=context, trust_env=False)
    assert "Secure" in answer.headers["set-cookie"]


def test_changes_are_marked_in_the_accuracy_chart_and_listed_below(window: Window, server: Served) -> None:
    window.open("/login")
    window.sign_in(server.add_user("vera", "viewer"))
    window.sees("vera, viewer")
    page = window.page
    window.open("/models?changes=devices")
    row = page.get_by_role("row").filter(has_text="Quarantined pi-hall-2")
    expect(row).to_contain_text("84.0% → 86.5%")
    expect(row).not_to_contain_text("admin-token")  # only operators may read the audit log
    page.locator(".chart path[d='M0 -1L1 0L0 1L-1 0Z']").last.hover()
    expect(page.locator(".chart")).to_contain_text("<b>covered</b>")


def test_a_round_lists_doubted_updates_first_and_has_round_ticks(window: Window) -> None:
    window.open("/rounds/13?show=3")
    expect(window.page.locator("tbody tr").first).to_contain_text(
        re.compile("pi-kitchen-2.*far larger than", re.DOTALL)
    )
    expect(window.page.locator(".ticks span")).to_have_text(["0 min", "5 min", "10 min", "15 min", "20 min"])
    window.follow("pi-kitchen-2")
    expect(window.page.locator("dt:has-text('Last seen') + dd")).to_contain_text("ago")
    expect(window.page.get_by_role("row", name="Training")).to_contain_text("99")
    expect(window.page.get_by_role("img", name="Planned: 340 J a day")).to_be_visible()


def test_the_address_alone_says_which_job_is_shown(window: Window) -> None:
    window.open("/devices")
    window.page.get_by_label("Job").select_option("night")
    window.sees("No devices yet")
    window.follow("Rounds")
    expect(window.page).to_have_url(f"{window.url}/rounds?job=night")
    window.open("/rounds")
    window.sees("Round 14")


# --- changing ---


def test_several_devices_get_a_budget_after_a_preview_and_the_log_has_it(window: Window, server: Served) -> None:
    page = window.page
    window.open("/login?next=/devices%3Fname=cam-gate")
    window.sign_in()
    window.sees("admin-token, admin")
    window.press("Select all 6")
    window.sees("6 selected")
    window.press("Clear")
    expect(page.get_by_role("checkbox", checked=True)).to_have_count(0)
    for name in ("cam-gate-3", "cam-gate-4"):
        page.get_by_label(f"Select {name}").check()
    window.ask("Budget")
    page.keyboard.type("0")
    window.sees("No precision fits the budget of cam-gate-3, cam-gate-4")
    assert server.get("/devices/cam-gate-4")["limit_j_per_day"] == 268
    page.get_by_label("Battery or daily limit").fill("777")
    expect(window.dialog).to_contain_text("cam-gate-4: W4A8 → W8A8 (8-bit weights), accuracy 88.8% → 91.8%")
    page.keyboard.press("Enter")
    expect(page.get_by_role("cell", name="777", exact=True)).to_have_count(2)
    expect(page.get_by_role("button", name="Budget", exact=True)).to_be_focused()
    window.follow("Log")
    expect(page.get_by_role("cell", name="signed in").first).to_be_visible()
    page.get_by_label("Device", exact=True).fill("cam-gate-4")
    expect(page.locator("tbody tr")).to_have_count(1)
    with page.expect_download() as download:
        window.follow("Download as CSV")
    _, *lines = download.value.path().read_text().splitlines()
    assert [line.split(",")[-3:] for line in lines] == [[f'"cam-gate-{n}"', '"done"', '"777 J/day"'] for n in (3, 4)]


def test_the_ten_tasks_of_a_day_take_few_clicks(window: Window, server: Served, tmp_path: Path) -> None:
    """The same tasks as in tests/aggregator/commands/test_daily_tasks.py, where each is one command."""
    page = window.page
    window.open("/login")
    window.sign_in()
    with task(window):  # why a device has its precision
        window.follow("Devices")
        window.follow("jetson-yard-2")
        window.sees("within its budget of 268")
    with task(window):  # a larger budget
        window.follow("Devices")
        window.follow("jetson-yard-2")
        window.ask("Change budget")
        page.keyboard.type("300")
        window.press("Set budget")
        window.sees("300 J a day")
    with task(window):  # add a device
        window.follow("Devices")
        window.ask("Add devices")
        window.press("Create token")
        window.sees("bitfleet agent join --aggregator")
        window.press("Done")
    with task(window):  # remove one
        window.follow("Devices")
        window.follow("jetson-yard-6")
        window.ask("Remove")
        window.click(window.dialog.get_by_role("button", name="Remove"))
        window.sees("jetson-yard-6 is revoked")
    with task(window):  # why a round is slow
        window.sees("Waiting for")
        window.follow("Details")
        window.sees("When did the updates arrive?")
        window.sees("pending")
    with task(window):  # roll back a bad model
        window.follow("Models")
        expect(page.get_by_role("row", name="Version 13")).to_contain_text("current")
        window.click(page.get_by_role("row", name="Version 11").get_by_role("button", name="Roll back"))
        window.click(window.dialog.get_by_role("button", name="Roll back"))
        window.sees("The job is rolled back to version 11")
    server.api.delete("/pin").raise_for_status()  # other tests share this fleet
    with task(window):  # the model of a device, as a file
        window.follow("Devices")
        window.follow("jetson-yard-1")
        with page.expect_download() as download:
            window.click(page.get_by_role("link", name="Download"))
        assert download.value.suggested_filename == "model-13-W8A8.onnx"
    with task(window):  # energy over a week
        window.follow("Energy")
        window.sees("Last 4 weeks by day")
        window.sees("Which devices use the most?")
        window.sees("Do budgets and batteries hold?")
    with task(window):  # the last error of a device
        window.follow("Devices")
        window.follow("pi-kitchen-3")
        window.sees("the model file is damaged")
    with task(window):  # newer agents
        bundle = tmp_path / "agent.tar.xz"
        bundle.write_bytes(small_bundle())
        signature = bundle.with_name("agent.tar.xz.sig")
        signature.write_text("ab" * 64)
        window.follow("Agents")
        window.press("Update agents")
        with page.expect_file_chooser() as chooser:
            window.click(page.get_by_label("The bundle and its signature"))
        chooser.value.set_files([bundle, signature])
        window.press("Start rollout")
        window.sees("is offered to the first devices")
        window.sees("0 of 0 devices asked, running on 0")


def test_a_dialog_stays_open_while_the_page_behind_it_changes(window: Window, server: Served) -> None:
    page = window.page
    window.open("/login?next=/devices/pi-kitchen-1")
    window.sign_in()
    window.ask("Change training budget")
    for percent, key in zip((11, 22, 33), "20,", strict=True):
        page.keyboard.press(key)
        report_training(server.fleet, "pi-kitchen-1", percent)
        window.sees(f"training {percent}%")
    page.keyboard.type("5x")
    page.keyboard.press("Enter")
    window.sees("'20,5x': expected joules a day")
    page.keyboard.press("Backspace")
    page.keyboard.press("Enter")
    expect(window.dialog).to_have_count(0)
    window.sees("20.5 J")
    window.ask("Change budget")
    page.keyboard.press("Escape")
    expect(window.dialog).to_have_count(0)
    expect(page.get_by_role("button", name="Change budget")).to_be_focused()


def test_changes_to_a_device_appear_on_its_page(window: Window, server: Served) -> None:
    page = window.page
    window.open("/login?next=/devices/pi-kitchen-3")
    window.sign_in()
    window.ask("Change group")
    page.keyboard.type("cellar*")
    page.keyboard.press("Enter")
    window.sees("group 'cellar*'")
    window.dialog.get_by_role("combobox").fill("Küche 2")
    page.keyboard.press("Enter")
    expect(window.dialog).to_have_count(0)
    window.ask("Rename")
    page.keyboard.type("Über dem Herd")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_have_text("Über dem Herd")
    window.ask("Quarantine")
    page.keyboard.type("its lens is covered")
    page.keyboard.press("Enter")
    window.sees("it is in quarantine: its lens is covered")
    expect(page.get_by_role("heading", level=1)).to_be_focused()  # the button is gone
    window.ask("Release")
    page.keyboard.press("Enter")
    expect(page.get_by_role("button", name="Quarantine")).to_be_visible()
    window.ask("Remove")
    window.dialog.get_by_role("button", name="Remove").click()
    expect(page.get_by_role("button", name="Remove")).to_have_count(0)
    assert server.get("/devices/pi-kitchen-3")["revoked"]
    window.open("/log")
    window.sees("quarantined pi-kitchen-3")


def test_devices_join_with_what_the_page_shows(window: Window, server: Served) -> None:
    page = window.page
    page.context.clear_cookies()
    window.open("/devices?job=night")
    window.sign_in("wrong")
    window.sees("Invalid token")
    window.sign_in()
    expect(page).to_have_url(f"{server.url}/devices?job=night")
    window.sees("No devices yet")
    window.ask("Add devices")
    page.get_by_label("Number of devices").fill("2")
    page.get_by_label("Group").fill("cellar")
    page.keyboard.press("Enter")
    window.sees("bitfleet run --data")
    token = window.dialog.locator("code").last.inner_text()
    window.press("Done")
    window.sees("Valid join tokens")
    body = {"device": "pi-night", "public_key": "11" * 32, "token": token}
    assert httpx.post(f"{server.url}/api/v1/join", json=body, trust_env=False).status_code == 201
    window.sees("never connected")


def test_users_can_be_added_and_removed(window: Window, server: Served) -> None:
    page = window.page
    window.open("/login?next=/users")
    window.sign_in()
    window.ask("Add user")
    page.keyboard.type("ada")
    page.keyboard.press("Enter")
    window.sees("shown only once")
    token = window.dialog.locator("code").inner_text()
    window.press("Done")
    window.press("Sign out")
    window.open("/login?next=/rounds")
    window.sign_in(token)
    window.sees("Pause rounds: for operators")
    server.api.delete("/users/ada")
    expect(page.get_by_label("Token")).to_be_visible()


# --- who may ---


def test_nothing_is_shown_before_signing_in(window: Window) -> None:
    window.page.context.clear_cookies()
    window.open("/rounds?show=3")
    assert urlsplit(window.page.url).path == "/login"
    window.sign_in()
    expect(window.page).to_have_url(f"{window.url}/rounds?show=3")
    expect(window.page.locator("tbody tr")).to_have_count(3)
    window.press("Sign out")
    expect(window.page.get_by_label("Token")).to_be_visible()


# --- troubles ---


def test_every_problem_is_on_the_overview_with_its_remedy(window: Window, server: Served) -> None:
    page = window.page
    troubles.cause(server.fleet)
    problems = server.get("/problems")["problems"]
    others = {
        Kind.TOO_FEW,
        Kind.CERTIFICATE,
        Kind.CLASSES,
        Kind.SITE_CLASSES,
        Kind.CAMERA_FOLDER,
        Kind.OFTEN_UNKNOWN,
        Kind.LOW_CONFIDENCE,
        Kind.WEAK_SITE,
        Kind.UNUSED_THRESHOLD,
        Kind.HELPER,
        Kind.NO_EXCHANGE,
        Kind.LEAF_AWAY,
        Kind.REFUSED_SUM,
        Kind.INCOMPLETE_CHANGE,
        *(Kind.PLUGIN, Kind.BUSY, Kind.TEST_PICTURES, Kind.AWAITS_RUNG),
        *(Kind.PIN_ENDED, Kind.PIN_LACKS_CLASS, Kind.PIN_NOT_HELD),
        *(Kind.ACCURACY_FELL, Kind.HELD_BACK, Kind.HARMFUL, Kind.OUTLIER, Kind.LOW_ACCURACY),
        *(Kind.RIVAL, Kind.BROKER, Kind.RECONNECTING, Kind.DAMAGED, Kind.FAILING, Kind.UNKNOWN_NETWORK),
        *(Kind.WORK_WAITS, Kind.MISSING_PICTURES, Kind.OUT_OF_DATE, Kind.OVER_BUDGET, Kind.WAITS_FOR_ENERGY),
    }  # these rule out other problems, or need a different fleet
    assert {problem["kind"] for problem in problems} >= set(Kind) - others
    window.open("/login")
    window.sign_in()
    for problem in problems:
        beginning = problem["summary"][:30]  # the rest may have figures that change
        expect(page.locator(".problem", has_text=beginning)).to_have_count(1)
    for path in ("/", "/devices?problem=offline"):
        window.open(path)
        window.sees("are offline")
        for size, scheme in ((PHONE, "dark"), (DESKTOP, "light")):
            page.set_viewport_size(size)
            page.emulate_media(color_scheme=scheme)
            window.check_accessibility()
    window.open("/")
    window.ask("Change budget")
    page.keyboard.type("mains")
    page.keyboard.press("Enter")
    expect(page.locator(".problem", has_text="greedy")).to_have_count(0)


# --- broken ---


def test_errors_are_shown_and_stale_figures_are_dimmed(fleet: Fleet, browser: Browser) -> None:
    def rename_table(old: str, new: str) -> None:
        with fleet.context.store.transaction() as session:
            session.execute(text(f"ALTER TABLE {old} RENAME TO {new}"))

    with ExitStack() as running:
        server = running.enter_context(served(fleet))
        with window_on(browser, server.url) as window:
            window.open("/rounds")
            window.sees("No rounds yet")
            rename_table("rounds", "lost")
            fleet.join("attic")
            window.sees("could not show this page")
            rename_table("lost", "rounds")
            window.follow("Try again")
            window.sees("No rounds yet")
            running.close()
            window.sees("The aggregator does not answer")
            expect(window.page.locator("#main")).to_have_css("opacity", "0.45")
            window.page.close()
            window.trouble.clear()  # the browser complains that it cannot connect
