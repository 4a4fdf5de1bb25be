"""Show what a command is doing, and what the Python API warns of meanwhile.

Progress is one changing line in a terminal, and a line every ten seconds in a log.
"""

import logging
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from threading import Event

from rich.console import Console

from bitfleet.common.progress import LINE_EVERY_S, StepTimer
from bitfleet.common.terminal import say, shown, spinner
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
