"""A spinner that shares the terminal with messages, and with the progress bars of libraries."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr
from threading import Event, Thread
from typing import IO, Any, cast

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.spinner import Spinner
from rich.text import Text

from bitfleet.common.progress import LINE_EVERY_S
from bitfleet.common.terminal import shown


class _Redrawn:
    """Passes text on to a stream, except for a line that is redrawn after a carriage return, as by tqdm."""

    def __init__(self, stream: IO[str]) -> None:
        self._stream = stream
        self.line = ""

    def write(self, text: str) -> int:
        if text.startswith("\r"):
            self.line = text.rpartition("\r")[2]
        elif self.line and text and not Text.from_ansi(text).plain.strip():  # the bar has ended, or moves the cursor
            self.line = ""
        else:
            self._stream.write(text)
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def spinner(console: Console, describe: Callable[[], str]) -> Iterator[None]:
    """Show the current result of `describe` during the block, if the console is a terminal."""
    if not console.is_terminal:
        yield
        return
    dots = Spinner("dots")
    bars: list[_Redrawn] = []

    def current() -> RenderableType:
        dots.update(text=shown(describe()))
        return Group(dots, *(Text.from_ansi(bar.line, no_wrap=True, overflow="crop") for bar in bars if bar.line))

    with Live(console=console, get_renderable=current, transient=True):
        bars.append(_Redrawn(sys.stderr))
        with redirect_stderr(cast("IO[str]", bars[0])):
            yield


@contextmanager
def spinner_or_lines(console: Console, describe: Callable[[], str]) -> Iterator[None]:
    """Like `spinner`, but a log or a pipe gets a line now and then."""
    has_ended = Event()

    def write_lines() -> None:
        while not (console.is_terminal or has_ended.wait(LINE_EVERY_S)):
            console.print(shown(describe()))

    Thread(target=write_lines, daemon=True).start()
    try:
        with spinner(console, describe):
            yield
    finally:
        has_ended.set()
