"""An owner's first days with a camera, in a browser at phone size. The tests and the benchmark both play it."""

import re
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from PIL import Image
from playwright.sync_api import Page, expect

from cameras.home import Home
from cameras.journey import Journey
from cameras.scenes import jpeg

PATIENCE_MS: Final = 60_000
_NUMBERS: Final = count()


class Frame(NamedTuple):
    """A picture, with the right answers to the questions `visitor` and `light`."""

    visitor: str
    light: str
    picture: Image.Image


class Outcome(NamedTuple):
    """The clicks for labelling, and the share of later frames for which each home names the visitor."""

    clicks: int
    right_alone: float
    right_in_second_home: float


def play(fleet: Journey, page: Page, early: Sequence[Frame], later: Sequence[Frame]) -> Outcome:
    """Start alone, ask two questions, label with a typo, correct it, read the history, and join a fleet."""
    expect.set_options(timeout=PATIENCE_MS)
    door = fleet.home("door", {"source": str(_uploads(fleet.folder / "door"))})
    page.goto(door.link)
    for question in ("visitor", "light"):
        page.get_by_label("Question", exact=True).fill(question)
        page.get_by_role("button", name="Ask this question").click()
        expect(page.get_by_label("Question", exact=True)).to_be_hidden()
        page.get_by_text("Questions", exact=True).click()
        expect(page.get_by_role("button", name=f"Change {question}")).to_be_visible()
    door.until(lambda: not door.now()["problems"], "the network is there", 600)
    for frame in early:
        door.remember((f"{frame.visitor} {frame.light}", frame.picture))
    _upload(door, early)
    visitor = early[0].visitor
    clicks = _label(door, page, "light", 1) + _label(door, page, "visitor", 0, visitor)

    mistyped = page.locator("#classes > details").filter(has=page.locator("summary", has_text=f"{visitor}x:"))
    mistyped.locator("summary").click()
    mistyped.get_by_label("Other name of the class").fill(visitor)
    mistyped.get_by_role("button", name="Rename").click()
    expect(page.get_by_role("status")).to_have_text(f"Renamed to '{visitor}'.")
    door.until(lambda: "pictures correct" in door.ask("accuracy")["html"] and door.seen(), "it has learned")
    right_alone = _right(door, later)

    page.get_by_role("heading", name="History").click()
    newest = page.locator(".visit").first
    expect(newest).to_contain_text(re.compile(rf"visitor: {door.seen()} \d+ %"))
    page.wait_for_function("() => document.querySelector('.visit img').naturalWidth")
    labelled = len(door.labelled())
    newest.get_by_role("button").first.click()
    expect(newest).to_contain_text("corrected from")
    assert len(door.labelled()) == labelled + 1
    page.get_by_role("button", name="Undo").click()
    expect(newest).not_to_contain_text("corrected from")

    fleet.join_with("door")
    table = {"source": str(_uploads(fleet.folder / "yard")), "region": {"steps": {"question": "Visitor"}}}
    yard = fleet.home("yard", table, aggregator=fleet.join_with("yard"))
    classes = door.now()["classes"]
    fleet.wait(lambda: yard.now()["classes"] == classes, "the second home knows the visitors, and no other class")
    assert yard.now()["fleet_questions"] == ["light", "visitor"]
    assert len(door.labelled()) == labelled
    return Outcome(clicks, right_alone, _right(yard, later))


def _uploads(state: Path) -> Path:
    (folder := state.with_name(f"{state.name}-uploads")).mkdir(exist_ok=True)
    return folder


def _upload(home: Home, frames: Sequence[Frame]) -> None:
    """Write frames as a camera's FTP server would, and wait until the last one is the live picture."""
    for frame in frames:
        (_uploads(home.state) / f"{next(_NUMBERS):06}.jpg").write_bytes(jpeg(frame.picture))
    home.until(lambda: home.shows(frames[-1].picture), "it has seen the frames", 600)


def _label(home: Home, page: Page, question: str, part: int, mistyped: str = "") -> int:
    home.finish_frame()
    page.reload()  # so that all pictures are in the rows
    page.locator("#questions").get_by_role("button", name=question).click()
    waiting = home.ask(f"now?question={question}")["waiting"]
    expect(page.locator(f"#rows [data-id*='/{question}/']")).to_have_count(min(waiting, 200))
    return home.label_all(page, lambda truth: (name := truth.split()[part]) + "x" * (name == mistyped))


def _right(home: Home, frames: Sequence[Frame]) -> float:
    right = 0
    for frame in frames:
        _upload(home, [frame])
        home.finish_frame()
        right += home.seen() == frame.visitor
    return right / len(frames)
