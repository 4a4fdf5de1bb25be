"""Show what a command is doing, and what the Python API warns of meanwhile.

Progress is one changing line in a terminal, and a line every ten seconds in a log.
"""

import logging
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, redirect_stderr
from threading import Event
from typing import IO, Any, cast

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.spinner import Spinner
from rich.text import Text

from bitfleet.common.progress import LINE_EVERY_S, StepTimer
from bitfleet.common.terminal import say, shown
from bitfleet.common.threads import running_thread


@contextmanager
def status_line(console: Console, step: str, prefix: str = "") -> Iterator[Callable[[str, float | None], None]]:
    """Yield a callback that takes the current step, and the fraction of it that is done or None."""
    timer = StepTimer(time.monotonic)
    timer.update(step, None)
    with spinner(console, timer.__str__), logging_progress(console, lambda: [f"{prefix}{timer}"]):
        yield timer.update


@contextmanager
def logging_progress(console: Console, describe: Callable[[], Iterable[str]]) -> Iterator[None]:
    """Print the lines of `describe` regularly during the block, if the console cannot show spinners and bars."""
    if console.is_interactive:
        yield
        return
    stopping = Event()

    def repeat() -> None:
        while not stopping.wait(LINE_EVERY_S):
            for line in describe():
                console.print(shown(line), soft_wrap=True)

    with running_thread("status", repeat, stopping):
        yield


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
    """Show the current result of `describe` during the block, if the console is a terminal.

    The spinner shares the terminal with messages, and with the progress bars of libraries.
    """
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


class _Warnings(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        say(record.getMessage(), label="warning", style="yellow", stderr=True)


@contextmanager
def warnings_shown() -> Iterator[None]:
    log = logging.getLogger("bitfleet")
    handler = _Warnings(logging.WARNING)
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)
