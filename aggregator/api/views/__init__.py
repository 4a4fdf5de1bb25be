"""What the API answers and accepts, and the tables and sentences that the commands and the page make of it.

Every command loads some of these modules, so they import neither the server nor the database.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from bitfleet.common.number_formats import span

Json = dict[str, Any]


def some_of(names: Sequence[str], most: int = 5) -> str:
    """`a, b, c and 12 more`."""
    return ", ".join(names[:most]) + (f" and {len(names) - most:,} more" if len(names) > most else "")


def ago(second: float) -> str:
    if not second:
        return "never"
    return f"{span(time.time() - second)} ago"


def at(second: float) -> str:
    """Format an upcoming time in the local zone, with the time remaining."""
    return f"at {time.strftime('%H:%M', time.localtime(second))} (in {span(second - time.time())})"


Columns = Mapping[str, str | Callable[[Json], object]]
"""The columns of a table by title. Each is a field of the API's rows, or a function that returns a row's cell."""


@dataclass(frozen=True, slots=True)
class Time:
    """A cell with a past or future time, which the page keeps up to date."""

    second: float
    future: bool = False

    def __str__(self) -> str:
        return f"in {span(max(0.0, self.second - time.time()))}" if self.future else ago(self.second)


LONG: Final = frozenset({"note", "public key"})
"""Columns that need a whole line on a phone."""


def cell_of(row: Json, column: str | Callable[[Json], object]) -> object:
    return column(row) if callable(column) else row.get(column, "")
