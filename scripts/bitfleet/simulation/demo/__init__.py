"""The demo's two fleets, with their pictures, results and reports."""

from typing import Final

from rich.console import Console

from bitfleet.common.terminal import shown
from bitfleet.errors import Error

PREFIX: Final = "[demo] "
console: Final = Console(highlight=False)


class DemoError(Error):
    """The demo cannot continue. The message says which part failed and how."""


def say(text: str) -> None:
    console.print(shown(f"{PREFIX}{text}"), soft_wrap=True)


def name_of(index: int) -> str:
    return f"device-{index}"
