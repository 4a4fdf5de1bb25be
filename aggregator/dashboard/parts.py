"""The building blocks of all pages: boxes, text, times, badges, bars, tables and empty states."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, Generic, TypeVar
from urllib.parse import urlencode

from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.views import Table
from bitfleet.aggregator.dashboard.virtual_dom import Node
from bitfleet.protocol.text import printable

Draw = Callable[[], object]
Cell = str | Draw
Row = TypeVar("Row")
NOTHING: Final = "–"
"""The placeholder for unknown or missing values."""

TONES: Final = {
    "online": "good",
    "accepted": "good",
    "announced": "good",
    "committed": "good",
    "collecting": "open",
    "offered": "open",
    "uploading": "open",
    "extended": "warn",
    "starved": "warn",
    "declined": "warn",
    "missed": "warn",
    "doubted": "warn",
    "quarantined": "bad",
    "refused": "bad",
    "rolled-back": "warn",
}
"""The colour of each state. Other states are grey."""


def box(classes: str = "", tag: str = "div", key: str = "") -> Node:
    return Node(tag, props={"class": classes} if classes else {}, key=key)


def say(words: str, classes: str = "", tag: str = "span") -> Node:
    """Add text. Markup and characters that would hide or reverse text are displayed, not interpreted."""
    return Node(tag, printable(words), {"class": classes} if classes else {})


def link(words: str, target: str, classes: str = "") -> Node:
    element = say(words, classes, "a")
    element.props["href"] = target
    return element


def download(version: int, precision: str, digest: str) -> None:
    name = f"model-{version}-{precision}.onnx"
    link("Download", f"{API}/blobs/{digest}/onnx").props |= {"download": name, "aria-label": f"Download {name}"}


def choice(words: str, query: Mapping[str, str], classes: str = "") -> Node:
    """Add a link that changes the page's query parameters without a full reload."""
    element = link(words, f"?{urlencode({name: value for name, value in query.items() if value})}", classes)
    element.props["data-choice"] = ""
    return element


def tabs(title: str, choices: Mapping[str, str], query: Mapping[str, str], key: str) -> None:
    """Add tabs that set the query parameter `key`. `choices` maps its values to labels."""
    with box("tabs", "nav", key) as element:
        element.props["aria-label"] = title
        for value, words in choices.items():
            tab = choice(words, {**query, key: value, "show": ""})
            if value == query.get(key, ""):
                tab.props["aria-current"] = "true"


def filter_field(title: str, name: str, kind: str = "search") -> None:
    """Add an input that sets the query parameter `name`."""
    with box("field", "label", name):
        say(title)
        Node("input", props={"type": kind, "name": name, "data-choice": "", "autocomplete": "off"})


def filter_select(title: str, name: str, options: Mapping[str, str]) -> None:
    with box("field", "label", name):
        say(title)
        with Node("select", props={"name": name, "data-choice": "", "autocomplete": "off"}):
            for value, label in {"": "All", **options}.items():
                say(label, tag="option").props["value"] = value


def when(second: float | None, shape: str = "ago") -> Node:
    """Add a time, which the browser formats in its own zone and keeps up to date.

    `shape` is `ago` ("5 s ago"), `for` ("5 s"), `until` ("5 s", down to 0) or `at` ("20 Dec, 08:45").
    """
    if not second:
        return say("never" if shape == "ago" else NOTHING)
    stamp = datetime.fromtimestamp(second, UTC).isoformat(timespec="milliseconds")
    return Node("time", props={"datetime": stamp, "data-shape": shape})


def badge(state: str, words: str = "") -> Node:
    return say(words or state, f"badge {TONES.get(state, '')}")


def heading(title: str, words: str = "") -> Node:
    """Add a page heading. Buttons created in its `with` block appear next to the title."""
    with box("head", key="head"):
        with box():
            say(title, tag="h1")
            if words:
                say(words, "soft", "p")
        return box("row")


def card(title: str = "", aside: str = "", classes: str = "w12") -> Node:
    element = box(f"card {classes}", "section", title)
    if title:
        with element, box("card-head"):
            say(title, tag="h2")
            if aside:
                say(aside, "soft small number")
    return element


def disclosure(title: str, classes: str = "") -> Node:
    """Add a section that opens on a click. The browser keeps it open while its content changes."""
    with box(classes, "details", title) as element:
        say(title, tag="summary")
    return element


def stat(label: str, value: str, below: Cell = "", target: str = "") -> None:
    with card(classes="half"):
        (link(label, target, "stat-label") if target else say(label, "stat-label", "div"))
        say(value, "stat-value", "div")
        with box("soft small number"):
            draw(below)


def facts(pairs: Mapping[str, Cell], *, two: bool = False) -> None:
    with box("facts two" if two else "facts", "dl"):
        for name, value in pairs.items():
            say(name, tag="dt")
            with box(tag="dd"):
                draw(value)


def bar(shares: Sequence[tuple[float, str]], *, tall: bool = False, label: str = "") -> None:
    element = box("bar tall" if tall else "bar")
    element.props |= {"role": "img", "aria-label": label or "share"}
    with element:
        for share, tone in shares:
            box(tone, "i").props["style"] = f"width: {100 * min(max(share, 0.0), 1.0):.2f}%"


def legend(counts: Mapping[str, int], words: Callable[[str], str] = str) -> None:
    with box("legend"):
        for name, count in counts.items():
            with box(TONES.get(name, ""), "span", name):
                say(str(count), tag="b")
                say(f" {words(name)}")


@dataclass(frozen=True, slots=True)
class Column(Generic[Row]):
    """A table column. `number` aligns it for figures, `wide` gives it a full line on phones, `sort` is its sort key.

    `cell` returns the text for a row, or draws the cell itself.
    """

    title: str
    cell: Callable[[Row], object]
    number: bool = False
    wide: bool = False
    sort: str = ""


def shared(common: Table[Any]) -> list[Column[Any]]:
    """Convert the columns of a table that the command line shows too."""
    return [Column(each.title.capitalize(), partial(_text_of, each.cell), wide=each.is_wide) for each in common.filled]


def _text_of(cell: Callable[[Any], object], row: object) -> str:
    return str(cell(row)) or NOTHING


def table(
    rows: Sequence[Row],
    columns: Sequence[Column[Row]],
    chosen: int | None = None,
    query: Mapping[str, str] | None = None,
) -> None:
    """Add a table. On phones, each row becomes a block.

    If `query` is given, sortable headers set its `sort` parameter, with a leading minus for descending order.
    """
    with box("scroll"), box("list", "table"):
        with box(tag="thead"), box(tag="tr"):
            for column in columns:
                _head(column, query)
        with box(tag="tbody"):
            for index, row in enumerate(rows):
                with box("chosen" if index == chosen else "", "tr"):
                    for column in columns:
                        _cell(column, row)


def _head(column: Column[Row], query: Mapping[str, str] | None) -> None:
    head = box("number" if column.number else "", "th")
    head.props["scope"] = "col"
    with head:
        if query is None or not column.sort:
            say(column.title) if column.title else say("Actions", "skip")
            return
        order = query.get("sort", "")
        if order.lstrip("-") == column.sort:
            head.props["aria-sort"] = "descending" if order.startswith("-") else "ascending"
        choice(column.title, {**query, "sort": f"-{column.sort}" if order == column.sort else column.sort})


def show_more(query: Mapping[str, str], shown: int, step: int, whole: int | None = None) -> None:
    """Add a "Show more" link below a list, with the total if it is known."""
    if whole is None or shown < whole:
        with box("foot"):
            choice("Show more", {**query, "show": str(shown + step)}, "button bare")
            if whole is not None:
                say(f"{shown:,} of {whole:,}", "soft small number")


def small(words: str) -> object:
    """Small print in a cell."""
    return say(words, "soft small") if words else NOTHING


def _cell(column: Column[Row], row: Row) -> None:
    with box(tag="td", key=column.title) as element:
        found = column.cell(row)
        if isinstance(found, str):
            element.text = printable(found)
    classes = {"number": column.number, "wide": column.wide, "none": found == NOTHING}
    element.props["class"] = " ".join(name for name, applies in classes.items() if applies)
    if column.title:
        element.props["data-label"] = column.title


def draw(cell: Cell) -> None:
    if isinstance(cell, str):
        say(cell)
    else:
        cell()


def button(words: str, act: Callable[[], object], classes: str = "") -> Node:
    element = say(words, f"button {classes}", "button")
    element.props["type"] = "button"
    element.key = words  # the focus must not stay on an element that turns into another button
    return element.on("click", lambda _: act())


def empty(title: str, words: str) -> Node:
    with card(), box("empty") as element:
        say(title, tag="h2")
        say(words, tag="p")
    return element


def command(line: str) -> None:
    with box("command"):
        say(line, tag="code").props["tabindex"] = "0"  # so that long lines can be scrolled with the keyboard
        element = say("Copy", "button bare", "button")
        element.props |= {"type": "button", "data-copy": ""}


def wrong(title: str, words: str, again: Callable[[], object]) -> None:
    with card(classes="w12 wrong"), box("empty"):
        say(title, tag="h2")
        say(words, tag="p")
        button("Try again", again, "main-one")
