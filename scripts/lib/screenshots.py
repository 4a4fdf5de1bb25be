"""Make the manual's screenshots in docs/page, by running the demo's fleet and following the tutorials.

    scripts/screenshots --data SETS/meters

The fleet's pages show figures and class names of that set, but none of its photographs.
It needs Chromium, and takes several minutes. Afterwards, compare the pictures with the text around them.
"""

import shutil
import sys
from argparse import ArgumentParser, RawDescriptionHelpFormatter
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from cameras.home import Home
from PIL import Image
from playwright.sync_api import FloatRect, Locator, Page, ViewportSize, sync_playwright

import bitfleet
from bitfleet.commands.demo import deal_pictures
from bitfleet.provisioning import machine
from bitfleet.provisioning.source import ROOT
from bitfleet.simulation.demo.ladder_fleet import INFERENCES_PER_DAY, Ladder, LadderFleet
from bitfleet.simulation.local.photo_fleet import PATIENCE_S
from bitfleet.simulation.local.processes import Children, ProcessFleet
from bitfleet.simulation.samples import TRAIN_PER_CLASS, write_samples

PICTURES: Final = ROOT / "docs" / "page"
WINDOW: Final = ViewportSize(width=1200, height=900)
NARROW_WINDOW: Final = ViewportSize(width=1100, height=900)
MARGIN_PX: Final = 12
DRAWING_MS: Final = 3_000
"""Charts and thumbnails are drawn after the page has loaded."""
DEVICES: Final = ("attic", "cellar", "porch")
LADDER: Final = Ladder(160, {"W4A4@128": 0.95})
"""On test pictures, the demo's one-bit rung is too far below the others to be offered."""


def fleet_pages(page: Page, data: Path, folder: Path) -> None:
    """Run the demo's fleet until it has fine-tuned its rungs."""
    folder.mkdir()
    pictures = deal_pictures(str(data), folder, len(DEVICES), alpha=None, seed=1)
    fleet = LadderFleet(folder, lambda *_: None, LADDER, len(DEVICES), "auto")
    fleet.settings = {**fleet.settings, "page": True, "holdout": str(data.absolute() / "test")}
    with fleet:
        for name, share in zip(DEVICES, pictures.shares, strict=True):
            fleet.join(name, share, inferences_per_day=INFERENCES_PER_DAY)
        fleet.first_model()
        fleet.set_budgets()
        fleet.untrained_files()
        fleet.fine_tuned()
        fleet.settled()
        _sign_in(page, fleet, "/")
        _save("overview", _down_to(_card(page, "Ladder")))
        page.goto(f"{fleet.api.url}/devices/cellar")
        _save("device", _down_to(_card(page, "Why")))


class _PatientFleet(ProcessFleet):
    start_within_s = PATIENCE_S


def card_dialog(page: Page, _digits: Path, folder: Path) -> None:
    with _PatientFleet(folder) as fleet:
        _sign_in(page, fleet, "/devices")
        page.get_by_role("button", name="Add a Raspberry Pi").first.click()
        dialog = page.get_by_role("dialog")
        dialog.get_by_label("Name").fill("kitchen")
        dialog.get_by_label("address").fill("https://fleet.example:8700")  # it is only written into the card's files
        dialog.get_by_role("button", name="Continue").click()
        dialog.get_by_role("button", name="Download").click(timeout=1e3 * PATIENCE_S)
        dialog.get_by_text("waiting", exact=True).wait_for()
        # The tutorial serves with --lan, so its reader does not see this warning.
        dialog.get_by_text("accepts only this machine").evaluate("notice => notice.style.display = 'none'")
        _save("card", dialog.screenshot())


def camera_page(page: Page, digits: Path, folder: Path) -> None:
    uploads = folder / "uploads"
    uploads.mkdir(parents=True)
    with Children(folder) as children:
        home = Home(children, folder, "boiler", {"source": str(uploads)})
        page.goto(home.link)
        page.get_by_label("Question", exact=True).fill("display")
        page.get_by_role("button", name="Ask this question").click()
        page.get_by_text("display: no prediction").last.wait_for()
        home.until(lambda: not home.now()["problems"], "the camera has its network", PATIENCE_S)
        for digit in "012":
            shutil.copytree(digits / "train" / digit, uploads / digit, copy_function=shutil.copy)
        home.until(lambda: len(home.waiting()) == 3 * TRAIN_PER_CLASS, "the camera has kept the pictures")
        page.set_viewport_size(NARROW_WINDOW)
        page.reload()
        _save("camera", _down_to(page.locator("#rows .row").first))


def report(page: Page, digits: Path, folder: Path) -> None:
    file = bitfleet.learn(digits).report(folder.with_suffix(".html"))
    page.goto(file.as_uri())
    _save("report", page.locator("section", has_text="Confusion matrix").screenshot())


def _sign_in(page: Page, fleet: ProcessFleet, path: str) -> None:
    page.goto(f"{fleet.api.url}/login?next={path}")
    page.get_by_label("Token").fill((fleet.state / "admin-token").read_text().strip())
    page.keyboard.press("Enter")
    page.wait_for_url(fleet.api.url + path)


def _card(page: Page, title: str) -> Locator:
    return page.locator(".card", has=page.get_by_role("heading", name=title))


def _down_to(last: Locator) -> bytes:
    """Take a screenshot from the top of the page to the end of an element."""
    last.wait_for()
    last.page.wait_for_timeout(DRAWING_MS)
    bottom_px = last.evaluate("element => element.getBoundingClientRect().bottom + scrollY")
    area = FloatRect(x=0, y=0, width=last.page.evaluate("innerWidth"), height=bottom_px + MARGIN_PX)
    return last.page.screenshot(clip=area, full_page=True)


def _save(name: str, screenshot: bytes) -> None:
    file = PICTURES / f"{name}.png"
    with Image.open(BytesIO(screenshot)) as picture:
        picture.convert("RGB").quantize(method=Image.Quantize.MAXCOVERAGE, kmeans=1).save(file, optimize=True)
    print(f"wrote {file.relative_to(ROOT)}", flush=True)


PARTS: Final = {"fleet": fleet_pages, "card": card_dialog, "camera": camera_page, "report": report}


def main() -> None:
    parser = ArgumentParser("scripts/screenshots", description=__doc__, formatter_class=RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, metavar="FOLDER", help="Pictures for the fleet. Default: digits.")
    parser.add_argument("--part", nargs="+", choices=PARTS, default=list(PARTS), help="Make only these pictures.")
    options = parser.parse_args()
    program = machine.find_program("chromium-headless-shell") or machine.find_program("chromium")
    if program is None:
        sys.exit("Chromium is missing. On Debian: sudo apt install chromium-headless-shell")

    with TemporaryDirectory() as scratch, sync_playwright() as playwright:
        digits = Path(scratch, "digits")
        write_samples(digits)
        browser = playwright.chromium.launch(executable_path=program, args=["--disable-lcd-text"])
        for part in options.part:
            data = options.data if part == "fleet" and options.data else digits
            with browser.new_page(viewport=WINDOW, timezone_id="Europe/Berlin", reduced_motion="reduce") as page:
                PARTS[part](page, data, Path(scratch, part))


if __name__ == "__main__":
    main()
