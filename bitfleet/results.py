"""What `simulate` and `compare` return."""

import io
import json
from base64 import b64encode
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import astuple
from html import escape
from pathlib import Path
from statistics import fmean
from typing import Final

from rich.console import Console, RenderableType
from rich.text import Text

from bitfleet.aggregator.api.round_results import COLUMNS, RoundResult, rounds_as_csv
from bitfleet.common.files.formats import CHART, check_ending
from bitfleet.common.files.outputs import write_output
from bitfleet.common.number_formats import percent, plural
from bitfleet.common.terminal import Table
from bitfleet.errors import Error, as_error
from bitfleet.model import Model, StrPath, path_of
from bitfleet.protocol.text import printable
from bitfleet.simulation.runs import Run
from bitfleet.simulation.setup import Outcome
from bitfleet.simulation.summary import ClientResult, SystemResult, mean_of

__all__ = ["ClientResult", "Results", "RoundResult", "SystemResult"]

UNITS: Final = (
    "bits are per parameter and update; traffic is all updates, feature sums and base models, without model files",
    "energy is modelled, for a cellular radio and a hypothetical 45 nm chip",
)
SHOWN_CLIENTS: Final = 12
"""A table has no room for more columns."""
SUMMARY_COLUMNS: Final = (
    "system",
    "runs",
    "before",
    "accuracy",
    "95 % interval",
    "range",
    "bits up",
    "MB up",
    "MB down",
    "radio J",
    "model kB",
    "µJ a picture",
)


class Results:
    """The results of simulated fleets. `print` shows their table, and a notebook adds the plot.

    Attributes:
        rounds: a row for each system, seed and round. `pandas.DataFrame` accepts it.
        summary: a row for each system and precision.
        clients: a row for each system, precision, seed and client.
        notes: what to keep in mind when reading them.
    """

    rounds: list[RoundResult]
    summary: list[SystemResult]
    clients: list[ClientResult]
    notes: list[str]

    def __init__(
        self,
        title: str,
        runs: Sequence[Run],
        document: object,
        warning: str = "",
        outcomes: Sequence[Outcome] = (),
        notes: Sequence[str] = (),
    ) -> None:
        self._title = f"{printable(title)}\n{warning}".strip()
        self._runs = runs
        self._document = document
        self._outcomes = outcomes
        self.rounds = [each for run in runs for each in run.rounds]
        self.summary = summary_of(runs)
        self.clients = [each for run in runs for each in run.clients]
        untrained = [row for row in self.summary if row.why_untrained]
        self.notes = [f"{row.system} {row.precision} is not fine-tuned: {row.why_untrained}" for row in untrained]
        self.notes += notes
        if warning:
            self.notes.append(warning)

    def model(self, system: str | None = None, *, precision: str | None = None, seed: int | None = None) -> Model:
        """Return a final model: the first one that matches the arguments."""
        for run in self._runs:
            for row in run.summary:
                matches = system in (None, run.system) and precision in (None, row.precision)
                if matches and seed in (None, run.seed) and run.file_at:
                    with as_error():
                        return Model(run.file_at(row.precision))
        rows = (row for run in self._runs if run.file_at for row in run.summary)
        names = ", ".join(dict.fromkeys(f"{row.system} {row.precision}" for row in rows))
        seeds = sorted({run.seed for run in self._runs})
        raise Error(f"there is no model of {system=}, {precision=}, {seed=}: expected one of {names}, and of {seeds=}")

    def as_csv(self) -> str:
        """Return `rounds` as `--csv` writes them. A name that looks like a formula is prefixed with `'`."""
        return rounds_as_csv(self.rounds)

    def as_json(self) -> str:
        """Return what the command's `--json` writes."""
        return json.dumps(self._document, indent=1) + "\n"

    def plot(self, path: StrPath) -> Path:
        """Draw the summary and the rounds into an .svg or .png file, and return its path."""
        file = path_of(path)
        with as_error():
            check_ending(file, CHART)
            write_output(file, self._chart(file.suffix.lower().removeprefix(".")))
        return file

    def _chart(self, form: str) -> bytes:
        from bitfleet.simulation.chart import chart  # noqa: PLC0415 (matplotlib takes half a second)

        curves = [run.rounds for run in self._runs if not run.is_part]
        return chart(self.summary, curves, self._title, form)

    def _tables(self) -> list[list[list[str]]]:
        """Return the cells of each table, beginning with its header."""
        summary = [list(SUMMARY_COLUMNS), *map(_summary_cells, self.summary)]
        return [cells for cells in (summary, _client_cells(self.clients)) if cells]

    def _footnotes(self) -> list[str]:
        first = self._runs[0]
        seeds = plural(len({run.seed for run in self._runs}), "seed")
        rounds = f", as the mean of the last {first.averaged_rounds} rounds" if first.averaged_rounds > 1 else ""
        accuracy = f"accuracy on {first.test_pictures:,} test pictures{rounds}; the interval covers those and {seeds}"
        return [accuracy, *UNITS, *(f"note: {printable(note)}" for note in self.notes)]

    def __rich_console__(self, *_: object) -> Iterator[RenderableType]:
        for header, *rows in self._tables():
            yield _table(header, rows)
            yield ""
        yield from map(Text, self._footnotes())

    def __str__(self) -> str:
        text = io.StringIO()
        console = Console(file=text, width=160, force_jupyter=False, force_terminal=False)
        for header, *rows in self._tables():
            console.print(_table(header, rows), "")
        return text.getvalue() + "\n".join(self._footnotes())

    def __repr__(self) -> str:
        systems = ", ".join(dict.fromkeys(printable(row.system) for row in self.summary))
        return f"<bitfleet.Results of {systems}; {len(self.rounds)} rounds>"

    def _repr_html_(self) -> str:
        """Show the summary and the plot in a notebook, and the rounds on request."""
        summary = "".join(_html_table(header, rows) for header, *rows in self._tables())
        notes = "<br>".join(map(escape, self._footnotes()))
        picture = b64encode(self._chart("png")).decode()
        plot = f'<img alt="The summary as bars, and the rounds as curves" src="data:image/png;base64,{picture}">'
        rounds = _html_table(COLUMNS, (map(_cell, astuple(each)) for each in self.rounds))
        return f"{summary}<p>{notes}</p>{plot}<details><summary>rounds</summary>{rounds}</details>"


def summary_of(runs: Sequence[Run]) -> list[SystemResult]:
    """Average each system's results over its seeds."""
    by_system = defaultdict[tuple[str, str], list[SystemResult]](list)
    test_pictures = {}
    for run in runs:
        for row in () if run.is_part else run.summary:
            by_system[row.system, row.precision].append(row)
            test_pictures[row.system] = run.test_pictures
    return [mean_of(seeds, test_pictures[system]) for (system, _), seeds in by_system.items()]


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Table:
    shown = Table(*columns)
    for row in rows:
        shown.add_row(*row)
    return shown


def _summary_cells(row: SystemResult) -> list[str]:
    low, high = row.accuracy_range
    return [
        row.system,
        row.precision,
        percent(row.accuracy_before),
        percent(row.accuracy),
        "–".join(f"{100 * bound:.1f}" for bound in row.accuracy_interval),
        f"{100 * low:.1f}–{100 * high:.1f}" if low < high else "",
        f"{row.bits_up:.2f}",
        *(f"{count / 1e6:,.1f}" for count in (row.up_bytes, row.down_bytes)),
        f"{row.radio_j:,.1f}",
        f"{row.model_bytes / 1e3:,.0f}",
        f"{1e3 * row.inference_mj:,.1f}",
    ]


def _client_cells(rows: Sequence[ClientResult]) -> list[list[str]]:
    """Return a header, and each system's accuracy by client, as means over the seeds.

    It is empty unless a few clients have their own test pictures.
    """
    names = list(dict.fromkeys(row.client for row in rows))
    if len(names) > SHOWN_CLIENTS or not any(row.test_pictures for row in rows):
        return []
    systems = defaultdict[tuple[str, str], dict[str, list[float]]](dict)
    for row in rows:
        for system, accuracy in ((row.system, row.accuracy), (f"{row.system}, own classifier", row.own_accuracy)):
            if accuracy is not None:
                systems[system, row.precision].setdefault(row.client, []).append(accuracy)
    cells = [["accuracy by client", "runs", *names]]
    for titles, clients in systems.items():
        cells.append([*titles, *(percent(fmean(clients[name]) if name in clients else None) for name in names)])
    return cells


def _cell(value: object) -> str:
    if isinstance(value, float):
        return f"{value:,.3f}"
    return "" if value is None else str(value)


def _html_table(columns: Sequence[str], rows: Iterable[Iterable[str]]) -> str:
    head = "".join(f"<th>{escape(printable(column))}" for column in columns)
    body = "".join("<tr>" + "".join(f"<td>{escape(printable(cell))}" for cell in row) for row in rows)
    return f"<table><tr>{head}{body}</table>"
