"""What a part of a page sends to the browser when it is redrawn."""

import asyncio
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import cast

import pytest
from nicegui import Client, ui
from nicegui.element import Element
from starlette.requests import Request

from bitfleet.aggregator.dashboard.live import AutoRefresh, PageContext
from bitfleet.aggregator.dashboard.parts import box, link, say
from bitfleet.aggregator.dashboard.virtual_dom import Branch, Node, drawn


@pytest.fixture
def body() -> Iterator[Element]:
    """An element on a page under `/home` of a reverse proxy."""
    with Client(
        ui.page("/"),
        request=Request({"type": "http", "path": "/home/", "headers": [], "query_string": b"", "root_path": "/home"}),
    ):
        yield ui.element()


def texts(element: Element) -> list[str]:
    return [child.text for child in element.descendants() if hasattr(child, "text")]


def listed(*names: str) -> list[Node]:
    def draw() -> None:
        for name in names:
            with box("row", key=name):
                link(name, f"/devices/{name}")

    return drawn(draw)


def test_only_what_differs_is_changed(body: Element) -> None:
    branch = Branch(body)
    branch.show(listed("a", "b", "c"))
    before, updates = {child.id: child for child in body.descendants()}, body.client.outbox.updates
    updates.clear()
    branch.show(listed("a", "b", "c"))
    assert not updates
    branch.show(listed("new", "c", "a"))
    assert texts(body) == ["new", "c", "a"]
    kept = [child for child in body.descendants() if child.id in before]
    assert len(kept) == 4  # two rows and their links
    assert not set(updates) & {child.id for child in kept}


def test_a_click_runs_the_most_recently_drawn_action(body: Element) -> None:
    branch, pressed = Branch(body), list[int]()
    for number in (1, 2):
        branch.show(drawn(lambda number=number: say("Press").on("click", lambda _: pressed.append(number))))
    (listener,) = body.default_slot.children[0]._event_listeners.values()
    listener.handler(SimpleNamespace(args=None))
    assert pressed == [2]


def test_links_use_the_browsers_path_to_the_page(body: Element) -> None:
    Branch(body).show(listed("a"))
    assert [child.props["href"] for child in body.descendants() if "href" in child.props] == ["/home/devices/a"]


class SlowAtFirst:
    """Reads the current choice. The first call blocks until the second has finished, or until a timeout."""

    def __init__(self) -> None:
        self._second = threading.Event()
        self._asked = 0

    def __call__(self, _: object, context: PageContext) -> str:
        self._asked += 1
        found = context.query["name"]
        if self._asked == 1:
            self._second.wait(0.5)
        else:
            self._second.set()
        return found


def test_the_last_choice_is_shown_even_if_an_earlier_read_is_slow(body: Element) -> None:
    context = cast("PageContext", SimpleNamespace(query={}, reading=lambda read: read(None, context)))
    part = AutoRefresh(context, body, SlowAtFirst(), lambda _, found: say(found))

    async def choose_twice() -> None:
        context.query = {"name": "ha"}
        first = asyncio.create_task(part.draw())
        await asyncio.sleep(0.05)
        context.query = {"name": "hall"}
        await asyncio.gather(first, part.draw())

    asyncio.run(choose_twice())
    assert texts(body) == ["hall"]


def test_a_choice_that_arrives_out_of_order_is_ignored(body: Element) -> None:
    context = cast("PageContext", SimpleNamespace(reading=lambda _: context.query["name"]))
    part = AutoRefresh(context, body, lambda *_: None, lambda _, found: say(found))
    part.again = lambda: None  # there is no server here to do the drawing
    part.choose(2, "?name=hall", "")
    part.choose(1, "?name=h", "")
    asyncio.run(part.draw())
    assert texts(body) == ["hall"]
