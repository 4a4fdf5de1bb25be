"""A camera process with a fast model, and its page in a browser of a phone's size."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from camera_support import install, picture
from cameras.home import PHONE, Home
from cameras.network_camera import NetworkCamera
from playwright.sync_api import Browser, Page

from bitfleet.simulation.local.processes import Children


@contextmanager
def home_in(folder: Path, **settings: object) -> Iterator[tuple[Home, NetworkCamera]]:
    install(folder / "door")
    with Children(folder) as children, NetworkCamera(picture("red")) as camera:
        home = Home(children, folder, "door", {"source": camera.snapshot, "every_s": 0.1, **settings})
        yield home, camera
        assert "Traceback" not in home.process.log.read_text()


@contextmanager
def opened(browser: Browser, home: Home, **options: Any) -> Iterator[Page]:
    errors = []
    with browser.new_context(viewport=PHONE, ignore_https_errors=True, **options) as context:
        page = context.new_page()
        page.on("pageerror", errors.append)
        page.on(
            "request", lambda request: request.url.startswith(home.link.partition("#")[0]) or errors.append(request)
        )
        page.goto(home.link)
        yield page
    assert errors == []


def labels(home: Home) -> dict[str, int]:
    return {place.name: len(list(place.iterdir())) for place in home.pictures.glob("[!.]*")}
