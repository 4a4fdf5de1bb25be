"""Show what a command is doing: as one changing line in a terminal, and as a line every ten seconds in a log."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Event, Thread

from rich.console import Console

from protocol.cli._spinner import spinner
from protocol.cli.progress import LINE_EVERY_S, StepTimer
from protocol.cli.terminal import shown


@contextmanager
def status_line(console: Console, step: str, prefix: str = "") -> Iterator[Callable[[str, float | None], None]]:
    """Yield a callback that takes the current step, and the fraction of it that is done or None."""
    timer = StepTimer(time.monotonic)
    timer.update(step, None)
    if not console.is_terminal:
        with _repeating(lambda: console.print(shown(f"{prefix}{timer}"), soft_wrap=True), LINE_EVERY_S):
            yield timer.update
        return
    with spinner(console, timer.__str__):
        yield timer.update


@contextmanager
def _repeating(action: Callable[[], object], every_s: float) -> Iterator[None]:
    stopping = Event()

    def repeat() -> None:
        while not stopping.wait(every_s):
            action()

    thread = Thread(target=repeat, name="status", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
