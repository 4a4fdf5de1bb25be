"""The page of a scripted fleet on a real port, and browser windows on it."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from threading import RLock
from typing import Any
from urllib.parse import urlsplit

import httpx
from axe_playwright_python.sync_playwright import Axe
from fastapi import FastAPI
from playwright.sync_api import Browser, ConsoleMessage, Locator, Page, expect
from support.fleets.api_contexts import ADMIN, TOKEN, WITHOUT_TLS, api_context_of
from support.fleets.fleet import Fleet

from bitfleet.aggregator.api.app import build_app, serve_http
from bitfleet.aggregator.dashboard.app import install
from bitfleet.aggregator.storage.feed import Feed, watch_changes

PHONE = {"width": 390, "height": 844}
DESKTOP = {"width": 1440, "height": 900}
ZONE = "Asia/Kolkata"
EXPECTED_ERRORS = (
    *("status of 403", "status of 404", "status of 409", "status of 422"),  # Chromium logs every rejected command
    "ERR_NETWORK_CHANGED",  # it then reloads the resource
    "htmx:error: Failed to fetch",  # leaving a frame's page cancels a redraw; a real failure also logs its net::ERR
)


@dataclass
class Served:
    """A running page. Hold `turn` to change the fleet, as commands do."""

    fleet: Fleet
    url: str
    api: httpx.Client
    turn: RLock

    def get(self, path: str) -> Any:
        return self.api.get(path).raise_for_status().json()

    def add_user(self, name: str, role: str) -> str:
        return self.api.post("/users", json={"name": name, "role": role}).json()["token"]

    def logged(self, action: str) -> list[dict[str, Any]]:
        return self.get(f"/audit?action={action}")


@contextmanager
def served(fleet: Fleet, prepare: Callable[[FastAPI], object] = id, **context: Any) -> Iterator[Served]:
    turn = RLock()

    def submit(run: Callable[[], Any], patience_s: float = 0.0) -> Any:
        with turn:
            return run()

    feed = Feed(1)
    watch_changes(fleet.context.store, feed.tell)
    api = api_context_of(fleet, feed=feed, submit=submit, loopback_only=True, **context)
    app = build_app(api)
    install(app, api)
    prepare(app)
    with (
        serve_http(app, "127.0.0.1", 0) as url,
        httpx.Client(base_url=f"{url}/api/v1", headers=ADMIN, trust_env=False, verify=WITHOUT_TLS, timeout=60) as http,
    ):
        yield Served(fleet, url, http, turn)


@dataclass
class Window:
    """A browser window, and the errors that occurred in it."""

    page: Page
    url: str
    trouble: list[str] = field(default_factory=list)
    clicks: int = 0

    def __post_init__(self) -> None:
        self.page.on("console", lambda it: self.trouble.append(it.text) if _is_error(it) else None)
        self.page.on("pageerror", lambda it: self.trouble.append(str(it)))
        self.page.on("request", lambda it: None if _is_local(it.url) else self.trouble.append(f"asks for {it.url}"))

    @property
    def dialog(self) -> Locator:
        return self.page.get_by_role("dialog")

    @property
    def notice(self) -> Locator:
        """What the last command has answered."""
        return self.page.locator("#notices")

    def open(self, path: str) -> None:
        self.page.goto(self.url + path)

    def sees(self, words: str) -> None:
        expect(self.page.get_by_text(words).locator("visible=true").first).to_be_visible()

    def button(self, name: str) -> Locator:
        return self.page.get_by_role("button", name=name, exact=True)

    def press(self, name: str) -> None:
        self.click(self.button(name).first)

    def follow(self, name: str) -> None:
        self.click(self.page.get_by_role("link", name=name, exact=True).first)

    def click(self, what: Locator) -> None:
        what.click()
        self.clicks += 1

    def ask(self, name: str) -> None:
        """Press a button, and wait for the form that it opens."""
        self.press(name)
        expect(self.dialog.locator("[autofocus]")).to_be_focused()

    def confirm(self) -> None:
        self.click(self.dialog.locator("[type=submit]"))

    def sign_in(self, token: str = TOKEN) -> None:
        self.page.get_by_label("Token").fill(token)
        self.page.keyboard.press("Enter")

    def check_accessibility(self) -> None:
        """Check the page, or its open dialog, which makes the rest inert."""
        assert self.page.evaluate("document.documentElement.scrollWidth <= innerWidth"), self.page.url
        violations = Axe().run(self.page).response["violations"]
        assert not violations, [(self.page.url, each["id"], each["nodes"][0]["html"]) for each in violations]


def _is_error(message: ConsoleMessage) -> bool:
    return message.type in {"error", "warning"} and not any(each in message.text for each in EXPECTED_ERRORS)


def _is_local(url: str) -> bool:
    return url.startswith(("data:", "blob:")) or urlsplit(url).hostname == "127.0.0.1"


@contextmanager
def window_on(browser: Browser, url: str, token: str = TOKEN, **options: Any) -> Iterator[Window]:
    """Open a window, signed in with `token`. The block fails on any browser error, or any request to another host."""
    usual = {"viewport": DESKTOP, "color_scheme": "light", "timezone_id": ZONE, "reduced_motion": "reduce"}
    with browser.new_context(**usual | options) as profile:
        if token:
            profile.request.post(f"{url}/login", form={"token": token}, max_redirects=0)
        window = Window(profile.new_page(), url)
        yield window
        assert not window.trouble, window.trouble
