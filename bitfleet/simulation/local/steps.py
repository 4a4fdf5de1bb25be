"""Report what `learn` is doing."""

import logging
import sys
from collections.abc import Callable
from concurrent.futures import wait
from typing import Any

from bitfleet.common.threads import call_in_thread
from bitfleet.model import OnProgress

log = logging.getLogger("bitfleet")


class Steps:
    """Passes on the progress of the steps, and logs each note once. If it `is_interrupted`, no new work begins."""

    def __init__(self, progress: OnProgress | None) -> None:
        self.progress = progress or _in_notebook()
        self.prefix = ""
        self.is_interrupted = False
        self._step = ""
        self._noted = set[str]()

    def begin(self, step: str) -> None:
        self._step = self.prefix + step
        self.progress(self._step, None)

    def wait_for(self, step: str, work: Callable[[], object]) -> None:
        """Report progress during work that has none of its own. If `progress` raises, the work is abandoned."""
        result = call_in_thread(step, work)
        while not wait([result], timeout=1).done:
            self.begin(step)
        result.result()

    def on_quantizing(self, rung: str, fraction: float) -> None:
        self.progress(f"{self.prefix}quantizing the network at {rung}", fraction)

    def on_event(self, event: dict[str, Any]) -> None:
        if event["event"] == "progress":
            self.progress(self._step, event["fraction"])
        elif event["event"] == "note":
            self.warn(event["message"])

    def warn(self, message: str) -> None:
        if message not in self._noted:
            self._noted.add(message)
            log.warning("%s", message)


def _in_notebook() -> OnProgress:
    """Print each step once in a notebook, where minutes of silence look like a hang. Elsewhere, print nothing."""
    shown = set[str]()

    def show(step: str, _: float | None) -> None:
        if "ipykernel" in sys.modules and step not in shown:
            shown.add(step)
            print(step, flush=True)

    return show
