"""The results of benchmarks and studies: figures with their limits, tables, and the JSON document."""

import json
import re
import shlex
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from operator import eq, ge, gt, le, lt
from os.path import normpath
from pathlib import Path
from statistics import fmean, median, quantiles
from typing import Final, Self, TypeVar

from rich.table import Table as RichTable

from bitfleet.provisioning import source
from bitfleet.provisioning.machine import describe_machine

DIGITS: Final = 4
"""The default number of decimals in documents."""
RELATIONS: Final = {"<": lt, "<=": le, "==": eq, ">=": ge, ">": gt}
NONE: Final = "–"
ELSEWHERE: Final = Path("FOLDER")
"""Stands for any folder outside the project, which would mean nothing on another machine."""
T = TypeVar("T")


@dataclass(frozen=True)
class Bound:
    """A limit: one of `RELATIONS` and a number."""

    relation: str
    number: float

    def met(self, value: float, digits: int = DIGITS) -> bool:
        """Whether a value is within the bound; differences below the last digit that is written do not count."""
        return bool(RELATIONS[self.relation](round(value, digits), self.number))

    def __str__(self) -> str:
        return f"{self.relation} {self.number:g}"


def at_least(number: float) -> Bound:
    return Bound(">=", number)


def at_most(number: float) -> Bound:
    return Bound("<=", number)


@dataclass(frozen=True)
class Figure:
    """A measured figure. `limit` and `met` are None if it has no limit; `of` is the number of runs behind it."""

    name: str
    value: float
    unit: str
    limit: str | None
    met: bool | None
    of: int
    spread: list[float] | None
    note: str


def measured(
    name: str,
    value: float,
    unit: str,
    bound: Bound | None = None,
    note: str = "",
    *,
    values: Sequence[float] = (),
    of: int = 1,
    quartiles: bool = False,
    digits: int = DIGITS,
) -> Figure:
    """Make a figure, rounded to `digits` decimals and checked against `bound`. `note` says how it was measured.

    `values` are the results of the individual runs. Their range becomes the spread, or their first and third quartile
    if `quartiles` is set. Without `values`, `of` gives the number of runs.
    """
    met = None if bound is None else bound.met(value, digits)
    spread = None
    if len(values) > 1:
        low, high = quantiles(values, n=4)[::2] if quartiles else (min(values), max(values))
        spread = [round(low, digits), round(high, digits)]
    limit = None if bound is None else str(bound)
    return Figure(name, round(value, digits), unit, limit, met, len(values) or of, spread, note)


def averaged(name: str, values: Sequence[float], unit: str, bound: Bound | None = None, note: str = "") -> Figure:
    """The mean of several runs, with their range as the spread."""
    return measured(name, fmean(values), unit, bound, note, values=values)


def typical(
    name: str, values: Sequence[float], unit: str, bound: Bound | None = None, note: str = "", digits: int = DIGITS
) -> Figure:
    """The median of several timings, with their quartiles as the spread."""
    return measured(name, median(values), unit, bound, note, values=values, quartiles=True, digits=digits)


@dataclass(frozen=True)
class Table:
    """A table for Markdown and for the terminal. The first column names the row."""

    title: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    note: str = ""

    @classmethod
    def of(cls, title: str, columns: Mapping[str, Callable[[T], object]], rows: Iterable[T], note: str = "") -> Self:
        """Make a table from columns, each a header and a function that returns a row's cell."""
        return cls(title, list(columns), [[str(cell(row)) for cell in columns.values()] for row in rows], note)

    @classmethod
    def grid(cls, title: str, corner: str, cells: Mapping[tuple[str, str], str], note: str = "") -> Self:
        """Make a table from cells by row and column, in the order in which they first occur."""
        rows, columns = (dict.fromkeys(place[axis] for place in cells) for axis in (0, 1))
        lines = [[row, *(cells.get((row, column), NONE) for column in columns)] for row in rows]
        return cls(title, [corner, *columns], lines, note)

    def markdown(self) -> str:
        alignment = ["---", *["---:"] * (len(self.header) - 1)]
        lines = [f"| {' | '.join(cells)} |" for cells in (self.header, alignment, *self.rows)]
        return "\n".join([f"## {self.title}", "", *lines, *(["", self.note] if self.note else []), ""])

    def __rich__(self) -> RichTable:
        table = RichTable(title=self.title, title_justify="left", caption=self.note, caption_justify="left")
        for number, name in enumerate(self.header):
            table.add_column(name, justify="right" if number and name != "note" else "left", overflow="fold")
        for row in self.rows:
            table.add_row(*row)
        return table


def figure_table(figures: Sequence[Figure], *, notes: bool = False) -> Table:
    columns: dict[str, Callable[[Figure], object]] = {
        "figure": lambda figure: figure.name,
        "value": lambda figure: f"{figure.value:g} {figure.unit}",
        "limit": lambda figure: figure.limit or NONE,
        "met": lambda figure: {None: NONE, True: "yes", False: "NO"}[figure.met],
        "of": lambda figure: figure.of,
        "spread": lambda figure: " … ".join(f"{value:g}" for value in figure.spread or ()) or NONE,
    }
    if notes:
        columns["note"] = lambda figure: figure.note
    return Table.of("Figures", columns, figures)


def write(
    path: Path,
    name: str,
    figures: Sequence[Figure],
    *,
    wall_s: float,
    packages: Sequence[str],
    command: str = "",
    runs: Sequence[object] = (),
) -> None:
    """Write the document of one run. `command` defaults to the script `name` with the current arguments."""
    document: dict[str, object] = {
        "name": name,
        "commit": source.commit(),
        "when": datetime.now(UTC).isoformat(timespec="seconds"),
        "machine": describe_machine(packages),
        "command": shlex.join(map(_portable, shlex.split(command) or [f"scripts/{name}", *sys.argv[1:]])),
        "wall_s": round(wall_s, 1),
        "figures": [asdict(figure) for figure in figures],
    }
    if runs:
        document["runs"] = runs
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(document, indent=1, ensure_ascii=False) + "\n")


def _portable(argument: str) -> str:
    """Name a path from the project's root, or as FOLDER/NAME if it is outside. It may follow `KEY=`."""
    value = re.sub(r"^[\w-]+=", "", argument)
    path = Path(value)
    if not path.is_absolute() and ".." not in path.parts:
        return argument
    whole = Path(normpath(path.absolute()))  # a link keeps its name
    shown = whole.relative_to(source.ROOT) if whole.is_relative_to(source.ROOT) else ELSEWHERE / whole.name
    return f"{argument.removesuffix(value)}{shown}"


def read(path: Path | None) -> list[Figure]:
    """Read the figures of an earlier run, if there was one."""
    if path is None or not path.exists():
        return []
    return [Figure(**figure) for figure in json.loads(path.read_text())["figures"]]
