"""A home: a camera process, and a browser in which its owner labels pictures."""

import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from io import BytesIO
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

import numpy as np
import urllib3
from PIL import Image
from playwright.sync_api import Page, ViewportSize

from bitfleet.datasets.class_folders import NEW_PICTURES
from bitfleet.edge.camera import status
from bitfleet.edge.camera.changes import SETTLE_S
from bitfleet.edge.camera.frames import jpeg_of
from bitfleet.edge.system.first_boot import to_toml
from bitfleet.protocol.model.precision import Float32
from bitfleet.simulation.local.processes import Children, bitfleet_command
from cameras.network_camera import NetworkCamera
from cameras.scenes import Scene, jpeg

PHONE: Final = ViewportSize(width=412, height=800)
WITHIN_S: Final = 120.0
SKIPPED_S: Final = 1.5
"""If a picture has not been kept after this long, the camera did not want it."""


class Home:
    """Runs `bitfleet camera` with state in `folder / name`, pictures in `folder / "pictures" / name`."""

    def __init__(
        self, children: Children, folder: Path, name: str, camera: Mapping[str, Any], *options: str, **settings: str
    ) -> None:
        self.state = folder / name
        self.pictures = folder / "pictures" / name
        self.config = folder / f"{name}-camera.toml"
        place = {"state_dir": self.state, "data": self.pictures, "device": name, **settings}
        self.config.write_text(to_toml(place | {"camera": {"page_port": 0, **camera}}), encoding="utf-8")
        self.process = children.start(f"{name}-camera", "camera", "--config", str(self.config), *options)
        self.process.until(lambda: status.read(self.state), "the camera runs", WITHIN_S)
        self.link = self.open()
        self._shown: list[tuple[str, Float32]] = []

    def open(self, *options: str) -> str:
        """Run `bitfleet agent open`, and return the link."""
        command = bitfleet_command("agent", "open", "--config", str(self.config), *options)
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    def ask(self, path: str, **body: Any) -> dict[str, Any]:
        """Make a request as the page does."""
        address, _, key = self.link.partition("#")
        with urllib3.PoolManager(headers={"Authorization": f"Bearer {key}"}) as http:
            return dict(http.request("POST" if body else "GET", address + path, json=body or None).json())

    def now(self) -> dict[str, Any]:
        """Return what the page shows."""
        return self.ask("now")

    def finish_frame(self) -> None:
        """Return once the latest frame has been answered. Settings are changed between two frames."""
        self.ask("send-pictures", on=self.now()["mqtt_pictures"])

    def seen(self, region: int = 0) -> str | None:
        return str(seen) if (seen := self.now()["regions"][region].get("seen")) else None

    def shows(self, picture: Image.Image) -> bool:
        """Whether this is the live picture."""
        if not (path := self.now()["live"]):
            return False
        with urllib3.PoolManager() as http:
            data = http.request("GET", self.link.partition("#")[0] + path).data
        with Image.open(BytesIO(jpeg(picture))) as sent:
            return data == jpeg_of(sent)

    def until(self, condition: Any, what: str, within_s: float = WITHIN_S) -> None:
        self.process.until(condition, what, within_s)

    def waiting(self) -> list[Path]:
        return sorted((self.pictures / NEW_PICTURES).rglob("*.jpg"))

    def show(self, camera: NetworkCamera, scene: Scene) -> None:
        camera.show(scene[1])
        self.remember(scene)

    def remember(self, scene: Scene) -> None:
        """Note a picture's class for `truth`."""
        self._shown.append((scene[0], _thumbnail(scene[1])))

    def play(self, camera: NetworkCamera, scenes: Iterable[Scene], until_kept: int) -> None:
        """Show pictures, which should be all day or all night, until this many wait for a label."""
        patience_s = SETTLE_S + SKIPPED_S
        for scene in scenes:
            kept = len(self.waiting())
            end_s = time.monotonic() + patience_s
            if kept >= until_kept:
                return
            self.show(camera, scene)
            while len(self.waiting()) == kept and time.monotonic() < end_s:
                time.sleep(0.01)
            patience_s = SKIPPED_S

    def truth(self, file: Path) -> str:
        """Return the class of the picture that was shown when this file was kept."""
        with Image.open(file) as picture:
            kept = _thumbnail(picture)
        return min(self._shown, key=lambda each: float(np.abs(each[1] - kept).sum()))[0]

    def label_all(self, page: Page, typed: Callable[[str], str] = str) -> int:
        """Label each row with its most common class, leave out the other pictures, and return the number of clicks.

        Typing a new name takes one click, in its field. `typed` turns what `truth` says into a label.
        """
        rows, clicks, known = page.locator("#rows .row"), 0, set[str]()
        rows.first.wait_for()
        for row in rows.element_handles():
            buttons = row.query_selector_all("[data-id]")
            files = (unquote(str(each.get_attribute("data-id")).partition("?")[0]) for each in buttons)
            names = [typed(self.truth(self.pictures / file.removeprefix("pictures/"))) for file in files]
            ((name, _),) = Counter(names).most_common(1)
            for button in (button for button, found in zip(buttons, names, strict=True) if found != name):
                button.click()
                clicks += 1
            if name in known:
                rows.first.get_by_role("button", name=name, exact=True).click()
            else:
                rows.first.get_by_label("New name").click()
                page.keyboard.type(f"{name}\n")
            clicks += 1
            known.add(name)
            row.wait_for_element_state("hidden")
        return clicks

    def labelled(self) -> list[Path]:
        return sorted(self.pictures.glob("[!.]*/*.jpg"))

    def peak_mb(self) -> float:
        """Return the camera's peak resident memory. This needs Linux."""
        lines = Path(f"/proc/{self.process.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) * 1024 / 1e6 for line in lines if line.startswith("VmHWM:"))


def _thumbnail(picture: Image.Image) -> Float32:
    return np.asarray(picture.resize((32, 32), Image.Resampling.BOX), np.float32)
