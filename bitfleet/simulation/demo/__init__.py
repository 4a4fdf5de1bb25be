"""The demo's two fleets, with their pictures, results and reports."""

from collections.abc import Iterable, Sequence
from typing import Final

from rich import box
from rich.console import Console
from rich.table import Table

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


def print_results(headers: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a row for each device. Its name and its model come before the figures."""
    table = Table(title="Results by device", title_justify="left", box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    for at, header in enumerate(headers):
        table.add_column(header, justify="left" if at < 2 else "right", no_wrap=True)
    for row in rows:
        table.add_row(*row)
    console.print(table)
