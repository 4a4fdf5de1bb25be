"""An owner's mistakes on a phone's touch screen, and what the camera has stored afterwards."""

import json
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from camera_page import home_in, labels, opened
from camera_support import COLOURS, fill, picture
from cameras.home import Home
from cameras.scenes import jpeg
from PIL import Image
from playwright.sync_api import Browser, Dialog, Locator, Page, Route, expect
from support.servers.brokers import home_broker
from support.servers.chromium import chromium
from support.servers.programs import needs

from bitfleet.aggregator.ports import quiet_port
from bitfleet.edge.camera.library import Library

pytestmark = pytest.mark.processes
DOUBLE_TAP_MS = 300
MEAN_COLOUR = """image => {
  const context = new OffscreenCanvas(1, 1).getContext("2d");
  context.drawImage(image, 0, 0, 8, 8, 0, 0, 1, 1);
  return [...context.getImageData(0, 0, 1, 1).data.slice(0, 3)];
}"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as found:
        yield found


@pytest.fixture
def library(tmp_path: Path) -> Library:
    return Library(tmp_path / "pictures" / "door", 10**9)


@contextmanager
def phone(browser: Browser, home: Home) -> Iterator[Page]:
    with opened(browser, home, has_touch=True, is_mobile=True) as page:
        page.clock.install()
        page.reload()
        yield page


@contextmanager
def clock_stopped(page: Page) -> Iterator[None]:
    """The page's timers stand still, so the time between two taps does not depend on this machine's speed."""
    page.clock.pause_at(page.evaluate("Date.now()") / 1000 + 5)
    yield
    page.clock.resume()


def button(within: Page | Locator, name: str) -> Locator:
    return within.get_by_role("button", name=name, exact=True)


def message(page: Page) -> Locator:
    return page.get_by_role("status")


def centre_of(target: Locator) -> tuple[float, float]:
    """Wait until the target takes taps, and return where it is."""
    target.tap(trial=True)
    box = target.bounding_box()
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


def tap_and_answer(target: Locator, *, agrees: bool) -> str:
    """Tap something that needs a confirmation, and return the question."""
    questions = []

    def answer(dialog: Dialog) -> None:
        questions.append(dialog.message)
        (dialog.accept if agrees else dialog.dismiss)()

    target.page.once("dialog", answer)
    with target.page.expect_event("dialog"):
        target.tap()
    if not agrees:
        expect(message(target.page)).to_have_text("Nothing was changed.")
    return questions[0]


def colour_named(rgb: object) -> str:
    return list(COLOURS)[int(np.argmax(rgb))]


def colours_in(folder: Path) -> list[str]:
    """Return the background of each picture, oldest first."""
    return [colour_named(Image.open(file).getpixel((2, 2))) for file in sorted(folder.iterdir())]


def wait_until_shown(page: Page, home: Home, colour: str) -> None:
    expect(page.locator(".live")).to_have_attribute("data-frame", re.compile("."))
    home.until(lambda: colour_named(page.locator(".live img").evaluate(MEAN_COLOUR)) == colour, f"it shows {colour}")


def choices(home: Home) -> dict[str, object]:
    file = home.state / "camera" / "choices.json"
    return {key: each["value"] for key, each in json.loads(file.read_text()).items()} if file.exists() else {}


def test_a_second_tap_corrects_the_first_although_the_frames_flicker(
    tmp_path: Path, browser: Browser, library: Library
) -> None:
    fill(library, labelled=True, red=2, blue=2)
    with home_in(tmp_path) as (home, _), phone(browser, home) as page, phone(browser, home) as other:
        home.until(home.waiting, "the camera has kept the scene")
        wait_until_shown(page, home, "red")
        page.touchscreen.tap(*(spot := centre_of(button(page, "It is blue"))))
        page.touchscreen.tap(*spot)
        expect(message(page)).to_contain_text("as 'blue'.")
        assert (labels(home), home.waiting()) == ({"red": 2, "blue": 3}, [])

        wait_until_shown(other, home, "red")
        button(other, "It is red").tap()
        expect(message(other)).to_have_text("Labelled 1 picture as 'red' instead of 'blue'.")
        button(page, "It is red").tap()
        expect(message(page)).to_have_text("Already labelled as 'red'.")
        assert (labels(home), home.waiting()) == ({"red": 3, "blue": 2}, [])

        page.get_by_role("heading", name="History").tap()
        visit = page.locator(".visit").first
        button(visit, "It was blue").tap()
        expect(visit).to_contain_text("blue, corrected from red")
        assert labels(home) == {"red": 2, "blue": 3}
        button(visit, "It was red").tap()
        expect(visit).to_contain_text("red, confirmed")
        button(page, "Undo").tap()
        expect(message(page)).to_have_text("Undone: moved 1 picture back to 'blue'.")
        expect(visit).to_contain_text("blue, corrected from red")
        assert (labels(home), home.waiting()) == ({"red": 2, "blue": 3}, [])


def test_a_tap_labels_the_frame_on_the_screen_while_the_scene_changes_and_the_network_is_slow(
    tmp_path: Path, browser: Browser, library: Library
) -> None:
    fill(library, labelled=True, red=1, green=1, blue=1)
    with home_in(tmp_path) as (home, camera), phone(browser, home) as page:
        wait_until_shown(page, home, "red")
        delayed: list[Route] = []
        page.route("**/keep", lambda route: delayed.append(route))  # noqa: PLW0108 (Playwright needs a function)
        page.route("**/live?*", lambda route: route.abort())
        for colour in ("blue", "green"):
            camera.show(picture(colour))
            home.until(lambda colour=colour: home.shows(picture(colour)), "the scene has changed")
        button(page, "It is blue").tap()
        page.unroute("**/live?*")
        button(page, "It is red").tap()
        for count in (1, 2):
            home.until(lambda count=count: page.title() and len(delayed) == count, "one request at a time is sent")
            delayed[-1].continue_()
        expect(message(page)).to_have_text("Labelled 1 picture as 'red' instead of 'blue'.")
        stored = {colour: colours_in(home.pictures / colour) for colour in COLOURS}
        assert stored == {"red": ["red", "red"], "green": ["green"], "blue": ["blue"]}

        page.unroute("**/keep")
        wait_until_shown(page, home, "green")
        button(page, "It is green").tap()
        expect(message(page)).to_have_text("Labelled 1 picture as 'green'.")
        assert (colours_in(home.pictures / "green"), labels(home)["red"]) == (["green", "green"], 2)
        assert "no longer has that picture" in home.ask("keep", region="", frame="forgotten", name="red")["message"]


def test_a_double_tap_labels_one_row_and_undo_says_what_it_did(
    tmp_path: Path, browser: Browser, library: Library
) -> None:
    library.label([library.add(jpeg(picture("green")), list).name], "2")
    fill(library, labelled=False, red=3, blue=3)
    (tmp_path / "uploads").mkdir()
    with home_in(tmp_path, source=str(tmp_path / "uploads")) as (home, _):
        home.until(lambda: home.ask("rows")["html"].count("data-id") == 6, "all pictures are in rows")
        with phone(browser, home) as page:
            rows = page.locator("#rows .row")
            expect(rows.locator("[data-id]")).to_have_count(6)
            size = rows.first.locator("[data-id]").count()
            centre_of(button(rows.first, "2"))
            with clock_stopped(page):
                page.touchscreen.tap(*centre_of(button(rows.first, "2")))
                expect(message(page)).to_contain_text("as '2'.")
                page.clock.run_for(DOUBLE_TAP_MS)
                button(rows.first, "2").tap(force=True)  # wherever the next row's button has moved to
                button(page, "Undo").tap(force=True)
            button(page, "Undo").tap()
            expect(message(page)).to_contain_text(f"Undone: removed the label of {size} picture")
            assert (labels(home), len(home.waiting())) == ({"2": 1}, 6)

            page.keyboard.press("1")
            page.keyboard.press("2")
            expect(message(page)).to_contain_text("as '2'.")
            assert home.ask("rename-class", name="2", new="two")["message"] == "Renamed to 'two'."
            button(page, "Undo").tap()
            expect(message(page)).to_contain_text("Nothing was undone.")
            expect(rows.locator("[data-id]")).to_have_count(6 - size)
            assert labels(home) == {"two": 1 + size}

            expect(button(rows.first, "two")).to_be_visible()
            page.route("**/now*", lambda route: route.abort())
            assert home.ask("rename-class", name="two", new="zwei")["message"] == "Renamed to 'zwei'."
            button(rows.first, "two").tap()
            expect(message(page)).to_have_text("Nothing was labelled: 'two' has been renamed or deleted.")
            assert labels(home) == {"zwei": 1 + size}


def test_nothing_is_deleted_or_merged_without_asking(tmp_path: Path, browser: Browser, library: Library) -> None:
    needs("mosquitto")
    fill(library, labelled=False, red=7)
    with home_broker(tmp_path) as url, home_in(tmp_path) as (home, _), phone(browser, home) as page:
        home.until(lambda: len(home.waiting()) == 8, "the camera has kept the scene")
        ask = button(page, "Ask this question")
        page.get_by_label("Question", exact=True).fill("  ")
        ask.tap()
        expect(message(page)).to_have_text("A question needs a name, such as gate.")
        page.get_by_label("Question", exact=True).fill("hat")
        page.get_by_label("Right").fill("20")
        assert "Delete the 8 unlabelled pictures" in tap_and_answer(ask, agrees=False)
        before = set(home.waiting())
        assert (len(before), choices(home)) == (8, {})
        tap_and_answer(ask, agrees=True)
        expect(ask).to_be_hidden()
        assert before.isdisjoint(home.waiting())

        for number, name in enumerate(("no head", "bald", "0", "zero")):
            library.label([library.add(jpeg(picture("blue", number)), list, "hat").name], name)
        for old, typed, existing in (("bald", "no-head", "no head"), ("zero", "00", "0")):
            page.get_by_text(f"{old}: 1 picture").tap()
            form = page.locator(f"#classes > [data-name='{old}']")
            form.get_by_label("Other name of the class").fill(typed)
            question = tap_and_answer(button(form, "Rename"), agrees=False)
            assert question == f"Merge '{old}' and its 1 picture into '{existing}'? This cannot be undone."
        assert len(labels(home)) == 4
        tap_and_answer(button(form, "Rename"), agrees=True)
        expect(message(page)).to_have_text("Merged 'zero' into '0'.")
        assert labels(home) == {"hat = no head": 1, "hat = bald": 1, "hat = 0": 2}

        page.get_by_text("Questions", exact=True).tap()
        button(page, "Change hat").tap()
        page.get_by_label("Question", exact=True).fill("cap")
        page.get_by_label("Right").fill("30")
        assert "4 labelled pictures of the area" in tap_and_answer(button(page, "Save changes"), agrees=True)
        expect(page.locator(".seen")).to_contain_text("cap: ")

        broker = f"mqtt://{url.host}:{url.port}"
        page.get_by_text("Home Assistant", exact=True).tap()
        page.get_by_label("MQTT broker").fill(broker)
        button(page, "Save broker").tap()
        expect(page.get_by_label("MQTT broker")).to_be_empty()
        button(page, "Save broker").tap()
        assert tap_and_answer(button(page, "Remove broker"), agrees=False).startswith(f"Remove the broker {broker}?")
        assert choices(home)["mqtt"] == broker
        tap_and_answer(button(page, "Remove broker"), agrees=True)
        expect(message(page)).to_have_text("Broker removed.")
        assert choices(home)["mqtt"] == ""


def test_an_open_page_survives_a_restart(tmp_path: Path, browser: Browser, library: Library) -> None:
    fill(library, labelled=False, blue=4)
    (tmp_path / "uploads").mkdir()
    settings = {"source": str(tmp_path / "uploads"), "page_port": quiet_port("127.0.0.1")}
    with home_in(tmp_path, **settings) as (home, _):
        home.until(lambda: home.ask("rows")["html"].count("data-id") == 4, "all pictures are in rows")
        with opened(browser, home, has_touch=True, is_mobile=True) as page:
            page.route("**/pictures/**", lambda route: route.abort())
            page.reload()
            row = page.locator("#rows .row").first
            row.get_by_label("New name").fill("blue")
            expect(page.locator("#rows .missing")).to_have_count(4)
            button(row, "Add").tap()
            expect(message(page)).to_contain_text("none could be loaded")
            assert labels(home) == {}

            home.process.kill()
            expect(page.locator("#problems")).to_have_text("The device does not respond.")
            page.unroute("**/pictures/**")
            home.process.start()
            expect(page.locator("#rows .missing")).to_have_count(0)
            size = row.locator("[data-id]").count()
            button(row, "Add").tap()
            expect(message(page)).to_contain_text("as 'blue'.")
            assert labels(home) == {"blue": size}


def test_a_picture_that_an_earlier_release_stored_in_two_classes_gets_one_label(
    tmp_path: Path, browser: Browser, library: Library
) -> None:
    for number in range(10):
        library.label([library.add(jpeg(picture("blue", number)), list).name], str(number))
    first = library.labelled()[0]
    for number, place in enumerate(("2", ".new"), 11):
        shutil.copy(library.folder / first.name, library.folder / place / f"{number:08}{first.stamp[8:]}")
    region = {"spot": {"box": [0.7, 0.4, 0.9, 0.64]}}
    with home_in(tmp_path, region=region) as (home, _), phone(browser, home) as page:
        expect(page.get_by_role("button", name=re.compile(r"It is \d"))).to_have_count(10)
        wait_until_shown(page, home, "red")
        covers = """() => {
          const box = document.querySelector(".box").getBoundingClientRect();
          const caption = document.querySelector(".caption").getBoundingClientRect();
          return caption.bottom > box.top + 1 || caption.height > 30;
        }"""
        assert not page.evaluate(covers)
        row = page.locator("#accuracy .row").filter(has_text="One picture has several labels: '0', '2'")
        button(row, "2").tap()
        expect(message(page)).to_have_text("Labelled 2 pictures as '2' instead of '0'.")
        assert {file.parent.name for file in home.pictures.rglob(f"*{first.stamp[8:]}")} == {"2"}
