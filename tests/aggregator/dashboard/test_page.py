"""The web page in a real browser, which can reach only this machine.

All tests share one server. Its fleet has a job `main` with history, and a job `night` without devices.
"""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from urllib.parse import urlsplit
from zoneinfo import ZoneInfo

import httpx
import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, BrowserContext, ConsoleMessage, Locator, Page, expect
from served import Served, served
from support.fleets.api_contexts import ADMIN, TOKEN
from support.inputs.bundles import small_bundle
from support.servers.chromium import chromium
from support.servers.nginx import PREFIX, proxied

from bitfleet.aggregator.api.users import WRONG_AT_MOST
from bitfleet.aggregator.dashboard.overview import AWAITED
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.transport.certificates import Keyring

pytestmark = pytest.mark.processes
MAX_CLICKS = 4
PHONE, DESKTOP = {"width": 390, "height": 844}, {"width": 1440, "height": 900}
ZONE = "Asia/Kolkata"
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
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    with served(tmp_path_factory.mktemp("page") / "populated", "populated") as child:
        yield child


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1") as browser:
        yield browser


@pytest.fixture(scope="module")
def profile(browser: Browser, fleet: Served) -> BrowserContext:
    """All tests share this profile. An idle window keeps its process alive, so that scripts are compiled only once."""
    profile = browser.new_context(viewport=DESKTOP, color_scheme="light", timezone_id=ZONE, reduced_motion="reduce")
    profile.new_page().goto(f"{fleet.url}/healthz")
    return profile


@dataclass
class Window:
    """A browser window, and the errors that occurred in it."""

    page: Page
    url: str
    trouble: list[str] = field(default_factory=list)
    clicks: int = 0

    def watch(self) -> None:
        self.page.on("console", lambda it: self.trouble.append(it.text) if self._is_error(it) else None)
        self.page.on("pageerror", lambda it: self.trouble.append(str(it)))
        self.page.on("request", lambda it: None if _is_local(it.url) else self.trouble.append(f"asks for {it.url}"))
        self.page.on("websocket", lambda it: None if _is_local(it.url) else self.trouble.append(f"asks for {it.url}"))

    def _is_error(self, message: ConsoleMessage) -> bool:
        """Ignore changes to this machine's network, which make Chromium reload resources."""
        return message.type in {"error", "warning"} and "ERR_NETWORK_CHANGED" not in message.text

    def open(self, path: str) -> None:
        self.page.goto(self.url + path)

    def sees(self, words: str) -> None:
        expect(self.page.get_by_text(words, exact=False).first).to_be_visible()

    def press(self, name: str) -> None:
        self.click(self.page.get_by_role("button", name=name, exact=True).first)

    def follow(self, name: str) -> None:
        self.click(self.page.get_by_role("link", name=name, exact=True).first)

    def click(self, what: Locator) -> None:
        what.click()
        self.clicks += 1

    @contextmanager
    def task(self) -> Iterator[None]:
        """Check that an operator who starts on the overview needs only a few clicks for the block."""
        self.page.get_by_role("link", name="Overview").click()
        self.clicks = 0
        yield
        assert self.clicks <= MAX_CLICKS

    def ask(self, name: str) -> None:
        """Press a button, and wait for the dialog that it opens."""
        self.press(name)
        expect(self.dialog.locator("[autofocus]")).to_be_focused()

    @property
    def dialog(self) -> Locator:
        return self.page.get_by_role("dialog")

    def sign_in(self, token: str = TOKEN) -> None:
        self.page.get_by_label("Token").fill(token)
        self.page.keyboard.press("Enter")


def _is_local(url: str) -> bool:
    return url.startswith("data:") or urlsplit(url).hostname == "127.0.0.1"


@pytest.fixture
def window(profile: BrowserContext, fleet: Served) -> Iterator[Window]:
    """A fresh window of the administrator. The test fails on any browser error, or any request to another host."""
    profile.clear_cookies()
    profile.request.post(f"{fleet.url}/login", form={"token": TOKEN}, max_redirects=0)
    window = Window(profile.new_page(), fleet.url)
    window.watch()
    yield window
    window.page.close()
    assert window.trouble == []


# --- looking ---


@pytest.mark.parametrize("dark", [False, True])
def test_pages_fit_and_are_accessible_on_a_desktop_and_a_phone(window: Window, fleet: Served, *, dark: bool) -> None:
    """Each case checks half of the pages, since axe is slow."""
    if not dark:
        fleet.tell(f"join {LONGEST} main")
    window.page.emulate_media(color_scheme="dark" if dark else "light")
    for path, words in list(PAGES.items())[dark::2]:
        window.open(path)
        window.sees(words)
        for size in (DESKTOP, PHONE) if dark else (PHONE, DESKTOP):
            window.page.set_viewport_size(size)
            assert window.page.evaluate("document.documentElement.scrollWidth") == size["width"], f"{path} at {size}"
        assert Axe().run(window.page).response["violations"] == [], path
        assert window.trouble == [], path


def test_a_chart_does_not_widen_the_page_until_it_is_drawn_again(window: Window) -> None:
    window.open("/models")
    expect(window.page.locator(".nicegui-echart svg")).to_be_visible()
    narrowed = (
        "document.getElementById('main').style.width = '342px', document.querySelector('.card:has(svg)').scrollWidth"
    )
    assert window.page.evaluate(narrowed) <= 342


def test_it_shows_what_the_api_says(window: Window, fleet: Served) -> None:
    device = httpx.get(f"{fleet.url}/api/v1/devices/pi-kitchen-2", headers=ADMIN, trust_env=False).json()
    (model, *_) = httpx.get(f"{fleet.url}/api/v1/models", headers=ADMIN, trust_env=False).json()
    exports = {export["precision"]: export for export in model["exports"]}
    tasks = httpx.get(f"{fleet.url}/api/v1/rounds", headers=ADMIN, trust_env=False).json()[-1]["tasks"]
    window.open("/")
    window.sees(f"and {tasks['offered'] + tasks['uploading'] - AWAITED} more")
    window.open("/devices/pi-kitchen-2")
    window.sees(device["reason"])
    for need in device["decision"]["needs"]:
        row = window.page.get_by_role("row").filter(has_text=need["precision"])
        expect(row).to_contain_text(f"{exports[need['precision']]['accuracy']:.1%}")
    file = window.page.get_by_role("link", name=f"Download model-{model['version']}-{device['precision']}.onnx")
    assert file.get_attribute("href") == f"/api/v1/blobs/{exports[device['precision']]['digest']}/onnx"


def test_it_says_how_good_the_model_is(window: Window) -> None:
    window.open("/")
    window.sees("95% on similar pictures")
    window.sees("To measure the accuracy, add pictures of another day")
    window.sees("22 of 220 '0' are mistaken for '1'")
    window.follow("All classes")
    expect(window.page.get_by_role("row").filter(has_text="1 (")).to_contain_text("198 of 220")


def test_times_use_the_browsers_zone_and_keep_updating(window: Window, fleet: Served) -> None:
    seen_at = httpx.get(f"{fleet.url}/api/v1/devices/pi-kitchen-6", headers=ADMIN, trust_env=False).json()["seen_at"]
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
    page.get_by_role("link", name="Runs").click()
    expect(rows.first).to_contain_text("1-bit")
    page.get_by_role("link", name="Runs").click()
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


def test_it_works_under_a_path_of_a_reverse_proxy(window: Window, fleet: Served, tmp_path: Path) -> None:
    window.page.context.clear_cookies()
    with proxied(fleet.url, tmp_path) as proxy:
        url = proxy + PREFIX
        window.page.goto(f"{url}/devices?status=offline")
        window.sign_in()
        expect(window.page).to_have_url(f"{url}/devices?status=offline")
        window.page.get_by_role("link", name="cam-gate-2").click()
        window.sees("Why 1-bit weights?")
        window.press("Sign out")
        expect(window.page).to_have_url(f"{url}/login?next=/")
        window.page.goto("about:blank")  # before the proxy stops, which the page would report as an error


def test_a_session_over_https_stays_there(fleet: Served, tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "tls", "test", (), time.time)
    with proxied(fleet.url, tmp_path, keyring=keyring) as url:
        context = keyring.client_context()
        answer = httpx.post(f"{url}{PREFIX}/login", data={"token": TOKEN}, verify=context, trust_env=False)
    assert "Secure" in answer.headers["set-cookie"]


def test_changes_are_marked_in_the_accuracy_chart_and_listed_below(window: Window) -> None:
    viewer = httpx.post(
        f"{window.url}/api/v1/users", json={"name": "vera", "role": "viewer"}, headers=ADMIN, trust_env=False
    )
    window.open("/login")
    window.sign_in(viewer.json()["token"])
    window.sees("vera, viewer")
    page = window.page
    window.open("/models?changes=devices")
    row = page.get_by_role("row").filter(has_text="Quarantined pi-hall-2")
    expect(row).to_contain_text("84.0% → 86.5%")
    expect(row).not_to_contain_text("admin-token")  # only operators may read the audit log
    page.locator(".nicegui-echart path[d='M0 -1L1 0L0 1L-1 0Z']").last.hover()
    expect(page.locator(".nicegui-echart")).to_contain_text("<b>covered</b>")


def test_a_round_lists_doubted_updates_first_and_has_round_ticks(window: Window) -> None:
    window.open("/rounds/13?show=3")
    expect(window.page.locator("tbody tr").first).to_contain_text(re.compile("pi-kitchen-2.*far larger than"))
    expect(window.page.locator(".ticks span")).to_have_text(["0 min", "5 min", "10 min", "15 min", "20 min"])
    window.follow("pi-kitchen-2")
    expect(window.page.locator("dt:has-text('Last seen') + dd")).to_contain_text("ago")
    expect(window.page.get_by_role("row", name="Training")).to_contain_text("99 J")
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


def test_several_devices_get_a_budget_after_a_preview_and_the_log_has_it(window: Window, fleet: Served) -> None:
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
    assert (
        httpx.get(f"{fleet.url}/api/v1/devices/cam-gate-4", headers=ADMIN, trust_env=False).json()["limit_j_per_day"]
        == 268
    )
    page.get_by_label("Battery or daily limit").fill("777")
    expect(window.dialog).to_contain_text("cam-gate-4: W4A8 → W8A8 (8-bit weights), accuracy 88.8% → 91.8%")
    page.keyboard.press("Enter")
    expect(page.get_by_role("cell", name="777 J/day")).to_have_count(2)
    expect(page.get_by_role("button", name="Budget", exact=True)).to_be_focused()
    window.follow("Log")
    expect(page.get_by_role("cell", name="signed in").first).to_be_visible()
    page.get_by_label("Device", exact=True).fill("cam-gate-4")
    expect(page.locator("tbody tr")).to_have_count(1)
    with page.expect_download() as download:
        window.follow("Download as CSV")
    _, *lines = download.value.path().read_text().splitlines()
    assert [line.split(",")[-3:] for line in lines] == [[f'"cam-gate-{n}"', '"done"', '"777 J/day"'] for n in (3, 4)]


def test_the_ten_tasks_of_a_day_take_few_clicks(window: Window, tmp_path: Path) -> None:
    """The same tasks as in tests/aggregator/commands/test_daily_tasks.py, where each is one command."""
    page = window.page
    window.open("/login")
    window.sign_in()
    with window.task():  # why a device has its precision
        window.follow("Devices")
        window.follow("jetson-yard-2")
        window.sees("within its budget of 268")
    with window.task():  # a larger budget
        window.follow("Devices")
        window.follow("jetson-yard-2")
        window.ask("Change budget")
        page.keyboard.type("300")
        window.press("Set budget")
        window.sees("300 J/day")
    with window.task():  # add a device
        window.follow("Devices")
        window.ask("Add devices")
        window.press("Create token")
        window.sees("bitfleet agent join --aggregator")
        page.keyboard.press("Escape")
    with window.task():  # remove one
        window.follow("Devices")
        window.follow("jetson-yard-6")
        window.ask("Remove")
        window.click(window.dialog.get_by_role("button", name="Remove"))
        window.sees("jetson-yard-6 is removed")
    with window.task():  # why a round is slow
        window.sees("Waiting for")
        window.follow("Details")
        window.sees("When did the updates arrive?")
        window.sees("pending")
    with window.task():  # roll back a bad model
        window.follow("Models")
        expect(page.get_by_role("row", name="Version 13")).to_contain_text("current")
        window.click(page.get_by_role("row", name="Version 11").get_by_role("button", name="Roll back"))
        window.click(window.dialog.get_by_role("button", name="Roll back"))
        window.sees("Version 11 is the current model again, as version 15")
    with window.task():  # the model of a device, as a file
        window.follow("Devices")
        window.follow("jetson-yard-1")
        with page.expect_download() as download:
            window.click(page.get_by_role("link", name="Download"))
        assert download.value.suggested_filename == "model-13-W8A8.onnx"
    with window.task():  # energy over a week
        window.follow("Energy")
        window.sees("Last 4 weeks by day")
        window.sees("Which devices use the most?")
        window.sees("Do budgets and batteries hold?")
    with window.task():  # the last error of a device
        window.follow("Devices")
        window.follow("pi-kitchen-3")
        window.sees("the model file is damaged")
    with window.task():  # newer agents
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
        window.sees("Agent 0.2.0 is offered to the first devices")
        window.sees("0 of 0 devices asked, running on 0")


def test_a_dialog_stays_open_while_the_page_behind_it_changes(window: Window, fleet: Served) -> None:
    page = window.page
    window.open("/login?next=/devices/pi-kitchen-1")
    window.sign_in()
    window.ask("Change training budget")
    for percent, key in zip((11, 22, 33), "20,", strict=True):
        page.keyboard.press(key)
        fleet.tell(f"train pi-kitchen-1 {percent}")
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


def test_changes_to_a_device_appear_on_its_page(window: Window, fleet: Served) -> None:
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
    assert httpx.get(f"{fleet.url}/api/v1/devices/pi-kitchen-3", headers=ADMIN, trust_env=False).json()["revoked"]
    window.open("/log")
    window.sees("quarantined pi-kitchen-3")


def test_devices_join_with_what_the_page_shows(window: Window, fleet: Served) -> None:
    page = window.page
    page.context.clear_cookies()
    window.open("/devices?job=night")
    window.sign_in("wrong")
    window.sees("Invalid token")
    window.trouble.clear()  # Chromium logs status 403 as an error
    window.sign_in()
    expect(page).to_have_url(f"{fleet.url}/devices?job=night")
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
    assert httpx.post(f"{fleet.url}/api/v1/join", json=body, trust_env=False).status_code == 201
    window.sees("never connected")


def test_users_can_be_added_and_removed(window: Window) -> None:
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
    httpx.delete(f"{window.url}/api/v1/users/ada", headers=ADMIN, trust_env=False)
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


@pytest.fixture
def client(fleet: Served) -> Iterator[httpx.Client]:
    """An HTTP client with a cookie jar, which has to sign in."""
    with httpx.Client(base_url=fleet.url, trust_env=False) as client:
        yield client


def sign_in(client: httpx.Client, token: str, target: str = "/") -> httpx.Response:
    return client.post("/login", data={"token": token, "next": target})


def test_no_page_can_be_shown_in_a_frame(client: httpx.Client) -> None:
    assert sign_in(client, TOKEN).status_code == 303
    for path, status in {"/login": 200, "/": 200, "/nothing": 404}.items():
        answer = client.get(path)
        assert (answer.status_code, "text/html" in answer.headers["content-type"]) == (status, True), path
        assert answer.headers["x-frame-options"] == "DENY", path
        assert answer.headers["content-security-policy"] == "frame-ancestors 'none'", path


@pytest.mark.parametrize("job", ["☃", "a b", "nothing", "%0d%0aset-cookie:x"])
def test_a_job_with_an_odd_name_is_not_found(client: httpx.Client, job: str) -> None:
    sign_in(client, TOKEN)
    assert client.get(f"/job/{job}").status_code == 404
    assert client.get("/job/night").status_code == 303


@pytest.mark.parametrize("prefix", ["/bitfleet", "/dev"])
def test_every_link_stays_under_the_path_of_a_proxy(client: httpx.Client, prefix: str) -> None:
    sign_in(client, TOKEN)
    headers = {"X-Forwarded-Prefix": prefix}
    links = set(re.findall(r'(?:href|src)"?[:=]"(/[^"]*)', client.get("/devices", headers=headers).text))
    assert f"{prefix}/rounds" in links
    assert {link for link in links if not link.startswith(f"{prefix}/")} == set()
    assert client.head("/", headers=headers).status_code == 200


def test_old_addresses_redirect(client: httpx.Client) -> None:
    for path, now in {"/learning": "/models", "/actions": "/"}.items():
        assert client.get(path).headers["location"] == now


def test_signing_in_again_ends_the_previous_session(client: httpx.Client) -> None:
    sign_in(client, TOKEN)
    before = dict(client.cookies)
    sign_in(client, TOKEN)
    assert client.get("/rounds").status_code == 200
    client.cookies = httpx.Cookies(before)
    assert client.get("/rounds").headers["location"] == "/login?next=/rounds"


def test_requests_from_another_site_are_rejected(client: httpx.Client) -> None:
    evil = {"Origin": "http://evil.example"}
    for method, path in (("POST", "/login"), ("GET", "/"), ("GET", "/_nicegui_ws/socket.io/?EIO=4&transport=polling")):
        answer = client.request(method, path, headers=evil, data={"token": TOKEN})
        assert (answer.status_code, answer.headers["content-type"]) == (403, "application/problem+json"), path


def test_scripts_cannot_read_the_cookie_and_signing_in_redirects_nowhere_else(client: httpx.Client) -> None:
    for target, led in {
        "/rounds": "/rounds",
        "//evil.example": "/",
        "http://evil.example": "/",
        "/\\evil": "/",
    }.items():
        answer = sign_in(client, TOKEN, target)
        assert (answer.status_code, answer.headers["location"]) == (303, led)
    cookie = answer.headers["set-cookie"].lower()
    assert "httponly" in cookie
    assert "samesite=strict" in cookie


def test_many_wrong_tokens_do_not_lock_out_a_good_one(client: httpx.Client) -> None:
    wrong = [sign_in(client, "wrong").status_code for _ in range(WRONG_AT_MOST + 1)]
    assert set(wrong[:-1]) <= {403, 429}
    assert wrong[-1] == 429
    assert sign_in(client, TOKEN).status_code == 303


# --- troubles ---


def test_every_problem_is_on_the_overview_with_its_remedy(window: Window, fleet: Served) -> None:
    page = window.page
    fleet.tell("trouble")
    problems = httpx.get(f"{fleet.url}/api/v1/problems", headers=ADMIN, trust_env=False).json()["problems"]
    others = {
        Kind.TOO_FEW,
        Kind.CERTIFICATE,
        Kind.CLASSES,
        Kind.SITE_CLASSES,
        Kind.CAMERA_FOLDER,
        Kind.OFTEN_UNKNOWN,
        Kind.HELPER,
        Kind.NO_EXCHANGE,
        Kind.LEAF_AWAY,
        Kind.REFUSED_SUM,
        Kind.INCOMPLETE_CHANGE,
        *(Kind.PLUGIN, Kind.BUSY, Kind.TEST_PICTURES, Kind.AWAITS_RUNG),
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
            assert page.evaluate("document.documentElement.scrollWidth") == size["width"], f"{path} at {size}"
            assert Axe().run(page).response["violations"] == [], path
    window.open("/")
    window.ask("Change budget")
    page.keyboard.type("mains")
    page.keyboard.press("Enter")
    expect(page.locator(".problem", has_text="greedy")).to_have_count(0)


# --- broken ---


def test_errors_are_shown_and_stale_figures_are_dimmed(window: Window, fleet: Served) -> None:
    """This must be the last test, because it stops the fleet."""
    window.open("/rounds")
    window.sees("Round 14")
    fleet.tell("break")
    fleet.tell("train pi-kitchen-1 44")
    window.sees("Temporarily unavailable")
    window.press("Try again")
    window.sees("could not read its database")
    fleet.stop()
    expect(window.page.locator("#main")).to_have_css("opacity", "0.45")
    window.page.close()
    window.trouble.clear()  # the browser complains that it cannot connect
