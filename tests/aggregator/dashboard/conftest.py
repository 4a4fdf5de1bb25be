from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from playwright.sync_api import Browser
from served import Served, Window, served, window_on
from support.fleets.fleet import Fleet, Opener
from support.servers.chromium import chromium


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """A browser that can reach only this machine."""
    with chromium("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1") as browser:
        yield browser


@pytest.fixture
def show(browser: Browser, open_fleet: Opener) -> Iterator[Callable[..., tuple[Served, Window]]]:
    """Serves a fleet, and opens a path as the administrator. It ends before `open_fleet` closes the database."""
    with ExitStack() as stack:

        def show(fleet: Fleet, path: str = "/", **options: Any) -> tuple[Served, Window]:
            server = stack.enter_context(served(fleet))
            window = stack.enter_context(window_on(browser, server.url, **options))
            window.open(path)
            return server, window

        yield show
