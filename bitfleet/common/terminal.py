"""Terminal output: messages that are safely escaped and wrapped, and tables that fit the window.

Names, reasons and metadata come from users and devices, so a plain `str` is printed literally: rich markup is not
interpreted and control characters are escaped. Only `Text` objects can carry colours.
"""

import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.text import Text

from bitfleet.protocol.classifier.accuracy import ClassAccuracy
from bitfleet.protocol.text import printable

# --- Wrapping ---
# A message is broken into lines between words. Addresses, paths and commands can still be copied.

_PROGRAM: Final = r"(?:bitfleet(?:-\w+)? [a-z-]+|(?:sudo|pip|pipx|uv|curl|docker|ffmpeg) \S+)"
_COMMAND: Final = re.compile(rf"(?:^\s*|(?<=: ))\s*(?={_PROGRAM}(?: (?!is |are |has |needs )|$))")
"""Where a command begins that takes the rest of the message."""
_QUANTITY: Final = r"\S*\d (?:%|m?s|min|h|[kMG]B|[mk]?J|Wh?)(?!\w)\S*"
_WORD: Final = re.compile(rf"\S*'{_PROGRAM}[^']*'\S*|{_QUANTITY}|\S+")
_ARGUMENT: Final = re.compile(r"""(?:'[^']*'|"[^"]*"|\S)+""")
_CONTINUED: Final = " \\"


def wrapped(text: Text, width: int) -> Text:
    """A word that is longer than `width` is left to the terminal. Commands continue after a backslash."""
    if text.cell_len <= width or "\n" in text.plain:
        return text
    command = _COMMAND.search(text.plain)
    if command is None:
        return Text("\n").join(_broken_lines(text, _WORD, width))
    if not text.plain[: command.end()].strip():  # it is there to be copied, perhaps into a form or a script
        return text
    prose = _broken_lines(text[: command.end()], _WORD, width)
    arguments = _broken_lines(text[command.end() :], _ARGUMENT, width - len(_CONTINUED))
    return Text("\n").join([*prose, Text(f"{_CONTINUED}\n").join(arguments)])


def _broken_lines(text: Text, word: re.Pattern[str], width: int) -> list[Text]:
    spans: list[tuple[int, int]] = []
    for start, end in _spans(text.plain, word, width):
        if spans and cell_len(text.plain[spans[-1][0] : end]) <= width:
            spans[-1] = spans[-1][0], end
        else:
            spans.append((start if spans else 0, end))
    return [text[start:end] for start, end in spans]


def _spans(text: str, word: re.Pattern[str], width: int) -> list[tuple[int, int]]:
    """A quoted command, or a number with its unit, counts as one word if it fits a line."""
    spans = []
    for found in word.finditer(text):
        if word is _WORD and cell_len(found[0]) > width:
            spans += [part.span() for part in re.compile(r"\S+").finditer(text, *found.span())]
        else:
            spans.append(found.span())
    return spans


# --- Messages and tables ---

Cell = str | Text

GAP: Final = "  "
INDENT: Final = "    "
"""The indent of columns that overflow onto their own line."""
NARROWEST_TEXT: Final = 28
"""Columns of prose are wrapped between words down to this width; narrower ones are hard to read."""
UNLIMITED: Final = 1_000_000_000
"""The width used for pipes and files, so that each row stays on one line for grep and awk."""
CLASSES_SHOWN: Final = 20
"""A network may have hundreds of classes, so only the worst are shown."""
PATIENCE_S: Final = 2.0
"""Work that finishes within this time shows no progress bar."""
_NUMBER: Final = re.compile(r"(?:[~±]?\d[\d,]*(?:\.\d+)?(?:e[+-]?\d+)?(?: ?(?:%|[A-Za-z]{1,2}))?|–|—)?")


def console(*, stderr: bool = False) -> Console:
    """Return a console as wide as the terminal or COLUMNS. If there is neither, lines are not wrapped."""
    made = Console(stderr=stderr, highlight=False)
    if not made.is_terminal and not os.environ.get("COLUMNS", "").isdigit():
        made.width = UNLIMITED
    return made


def say(text: Cell, *, label: str = "", style: str = "", stderr: bool = False) -> None:
    """Print one message. A terminal gets it wrapped between words, and above any spinner; a file gets one line.

    Args:
        text: printed literally.
        label: a prefix, followed by a colon, for example `error`.
        style: applied to the label, or to the whole line if there is no label.
        stderr: whether it goes to standard error.
    """
    line = Text()
    if label:
        line.append(f"{label}: ", style)
    line.append_text(shown(text, "" if label else style))
    printer = console(stderr=stderr)
    stream = sys.stderr if stderr else sys.stdout
    if printer.is_terminal:
        line = wrapped(line, printer.width)
    if printer.is_terminal and printer.file is not stream:  # rich has replaced the stream while it shows progress
        with printer.capture() as captured:
            printer.print(line, soft_wrap=True)
        stream.write(captured.get())
    else:
        printer.print(line, soft_wrap=True)


def say_note(text: str) -> None:
    """Print a note on standard error, where it cannot disturb JSON."""
    say(text, label="note", stderr=True)


@contextmanager
def progress_bar(what: str) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar on standard error if it is a terminal and the work takes longer than `PATIENCE_S`.

    Yields a callback that takes the number of completed items and the total.
    """
    from rich.progress import Progress  # noqa: PLC0415 (most commands do not need it)

    class PatientBar(Progress):
        def get_renderables(self) -> Iterator[RenderableType]:
            if any((task.elapsed or 0) > PATIENCE_S for task in self.tasks):
                yield from super().get_renderables()

    stderr = console(stderr=True)
    bar = PatientBar(console=stderr, transient=True, disable=not stderr.is_terminal)
    task = bar.add_task(what)
    with bar:
        yield lambda done, total: bar.update(task, completed=done, total=total)


class Table:
    """A table that prints one line per row if the terminal is wide enough.

    Otherwise text is wrapped between words, and the last columns move to an indented, labelled line below their row.
    Put the columns that identify a row first.
    """

    def __init__(self, *columns: str) -> None:
        self._columns = columns
        self._rows: list[tuple[Text, ...]] = []

    def add_row(self, *cells: Cell) -> None:
        if len(cells) != len(self._columns):
            raise ValueError(f"{len(cells)} cells for {len(self._columns)} columns")
        self._rows.append(tuple(shown(cell) for cell in cells))

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        filled = [at for at in range(len(self._columns)) if not self._rows or any(row[at].plain for row in self._rows)]
        names = [self._columns[at] for at in filled]
        rows = [[row[at] for at in filled] for row in self._rows]
        columns = [[row[at] for row in rows] for at in range(len(filled))]
        widths = _widths(names, columns, options.max_width)
        beside = len(widths)
        right = [bool(rows) and all(_NUMBER.fullmatch(cell.plain) for cell in cells) for cells in columns[:beside]]
        if any(names[:beside]):
            yield from _lines(console, [Text(name, "bold") for name in names[:beside]], widths, right)
        for row in rows:
            yield from _lines(console, row[:beside], widths, right)
            yield from _below(console, names[beside:], row[beside:], options.max_width)


def class_table(classes: Sequence[ClassAccuracy]) -> Table:
    """Tabulate the correct answers and the most common mistake for each class."""
    table = Table("class", "pictures", "correct", "most often mistaken for")
    for each in classes[:CLASSES_SHOWN]:
        taken_for = f"{each.taken_for} ({each.confused:,})" if each.confused else ""
        table.add_row(each.name, f"{each.pictures:,}", f"{each.right:,}", taken_for)
    if len(classes) > CLASSES_SHOWN:
        table.add_row(f"and {len(classes) - CLASSES_SHOWN:,} with higher accuracy", "", "", "")
    return table


def _widths(names: Sequence[str], columns: Sequence[Sequence[Text]], room: int) -> list[int]:
    """Return the widths of as many columns as fit side by side."""
    wanted = [
        max(map(cell_len, [name, *(cell.plain for cell in cells)])) for name, cells in zip(names, columns, strict=True)
    ]
    if sum(wanted) + len(GAP) * (len(wanted) - 1) <= room:
        return wanted
    widths: list[int] = []
    left = room
    for name, cells in zip(names, columns, strict=True):
        least = _least_width(name, cells)
        if widths and least > left:
            break
        widths.append(min(least, room))
        left -= widths[-1] + len(GAP)
    left += len(GAP)
    for at, width in enumerate(widths):
        more = max(0, min(wanted[at] - width, left))
        widths[at] += more
        left -= more
    return widths


def _least_width(name: str, cells: Sequence[Text]) -> int:
    """The width down to which a column can be wrapped without breaking a word or splitting a short value."""
    widest = max((cell.cell_len for cell in cells), default=0)
    if widest > NARROWEST_TEXT:
        widest = max(NARROWEST_TEXT, *(cell_len(word) for cell in cells for word in cell.plain.split()))
    return max(widest, *map(cell_len, name.split()), 0)


def _below(console: Console, names: Sequence[str], cells: Sequence[Text], room: int) -> Iterator[Text]:
    """Render the columns that did not fit, several per line where possible."""
    line = Text()
    width = max(1, room - len(INDENT))
    for name, cell in zip(names, cells, strict=True):
        if not cell.plain:
            continue
        part = Text.assemble((f"{name}: ", "dim") if name else "", cell)
        if line and line.cell_len + len(GAP) + part.cell_len > width:
            yield from _indented(console, line, width)
            line = Text()
        line = Text(GAP).join([line, part]) if line else part
    if line:
        yield from _indented(console, line, width)


def shown(cell: Cell, style: str = "") -> Text:
    """Escape and style a `str`. Return a `Text` unchanged."""
    return cell if isinstance(cell, Text) else Text(printable(cell), style)


def _indented(console: Console, text: Text, width: int) -> Iterator[Text]:
    for line in text.wrap(console, width, overflow="fold"):
        line.rstrip()
        yield Text(INDENT) + line


def _lines(console: Console, cells: Sequence[Text], widths: Sequence[int], right: Sequence[bool]) -> Iterator[Text]:
    """Render one row, using as many lines as its longest cell needs."""
    folded = [cell.wrap(console, width, overflow="fold") for cell, width in zip(cells, widths, strict=True)]
    for number in range(max(map(len, folded), default=0)):
        parts = []
        for lines, width, to_the_right in zip(folded, widths, right, strict=True):
            part = lines[number] if number < len(lines) else Text()
            part.rstrip()
            padding = Text(" " * (width - part.cell_len))
            parts.append(padding + part if to_the_right else part + padding)
        line = Text(GAP).join(parts)
        line.rstrip()
        yield line
