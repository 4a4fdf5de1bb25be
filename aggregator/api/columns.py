"""The columns of the API's lists that both the command line and the web page show."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from bitfleet.aggregator.api.words import Json, ago
from bitfleet.common.number_formats import span

Columns = Mapping[str, str | Callable[[Json], object]]
"""The columns of a table by title. Each is a field of the API's rows, or a function that returns a row's cell."""


@dataclass(frozen=True, slots=True)
class Time:
    """A cell with a past or future time, which the page keeps up to date."""

    second: float
    future: bool = False

    def __str__(self) -> str:
        return f"in {span(max(0.0, self.second - time.time()))}" if self.future else ago(self.second)


USERS: Final[Columns] = {"user": "name", "role": "role", "added": lambda row: Time(row["made_at"])}
APPLICANTS: Final[Columns] = {
    "device": "device",
    "group": "group",
    "asked": lambda row: Time(row["asked_at"]),
    "public key": lambda row: f"{row['public_key'][:16]}…",
}
TOKENS: Final[Columns] = {
    "token": "name",
    "group": "group",
    "uses left": "uses_left",
    "expires": lambda row: Time(row["expires_at"], future=True),
    "note": "note",
}
LONG: Final = frozenset({"note", "public key"})
"""Columns that need a whole line on a phone."""


def cell_of(row: Json, column: str | Callable[[Json], object]) -> object:
    return column(row) if callable(column) else row.get(column, "")
