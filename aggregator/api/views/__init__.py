"""What the API answers and accepts, and the tables and sentences that the commands and the page make of it.

Every command loads some of these modules, so they import neither the server nor the database.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, tzinfo
from typing import Generic, Literal, Self, TypeVar

from pydantic import BaseModel, ConfigDict

from bitfleet.common.number_formats import span

Row = TypeVar("Row")


class View(BaseModel):
    """A model of the API. Its validator is built when it is first used, since a command needs only a few."""

    model_config = ConfigDict(defer_build=True)


def build_eagerly(model: type[View] = View) -> None:
    """Build all validators now, and those of later models when they are defined.

    A server needs that: its threads would race to build them, and FastAPI's adapters warn if they are built late.
    """
    model.model_config["defer_build"] = False
    model.model_rebuild()
    for subclass in model.__subclasses__():
        build_eagerly(subclass)


# --- tables ---


@dataclass(frozen=True, slots=True)
class Time:
    """A time that the page keeps up to date: `5 s ago`, `in 5 s`, `at` its date, or `exact` to the second."""

    second: float
    shape: Literal["ago", "in", "at", "exact"] = "ago"

    def __str__(self) -> str:
        match self.shape:
            case "ago":
                return ago(self.second)
            case "in":
                return f"in {span(self.second - time.time())}"
            case "at" | "exact":
                return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(self.second))


@dataclass(frozen=True, slots=True)
class State:
    """A cell with a state in words. The page chooses its colour by the `code`."""

    text: str
    code: str = ""

    def __str__(self) -> str:
        return self.text


Cell = str | Time | State


@dataclass(frozen=True, slots=True)
class Column(Generic[Row]):
    """A column of a table. One that `is_wide` needs a whole line on a phone."""

    title: str
    cell: Callable[[Row], Cell]
    is_number: bool = False
    is_wide: bool = False


@dataclass(frozen=True, slots=True)
class Table(Generic[Row]):
    """A table that the terminal and the page can both draw. The `notes` are sentences that go below it."""

    columns: Sequence[Column[Row]]
    rows: Sequence[Row]
    notes: Sequence[str] = ()

    @property
    def filled(self) -> list[Column[Row]]:
        """The columns in which any row has something."""
        return [column for column in self.columns if any(str(column.cell(row)) for row in self.rows)]

    def only(self, *titles: str) -> Self:
        return replace(self, columns=[column for column in self.columns if column.title in titles])

    def without(self, *titles: str) -> Self:
        return replace(self, columns=[column for column in self.columns if column.title not in titles])

    def with_column(self, column: Column[Row]) -> Self:
        return replace(self, columns=[*self.columns, column])


# --- words ---


def some_of(names: Sequence[str], most: int = 5) -> str:
    """`a, b, c and 12 more`."""
    return ", ".join(names[:most]) + (f" and {len(names) - most:,} more" if len(names) > most else "")


def ago(second: float) -> str:
    return f"{span(time.time() - second)} ago" if second else "never"


def at(second: float, zone: tzinfo | None = None) -> str:
    """Format an upcoming time, by default in the local zone, with the time remaining."""
    return f"at {datetime.fromtimestamp(second, zone):%H:%M} (in {span(second - time.time())})"
