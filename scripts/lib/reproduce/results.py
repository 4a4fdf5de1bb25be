"""The table of finished runs, and a view of one study's runs by tier, label and seed."""

import fcntl
import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate
from math import inf
from pathlib import Path
from typing import Any, Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.simulation.setup import Outcome
from reproduce.run import Run

FINAL: Final = "final "
"""Prefix that selects a precision's accuracy after the last round, to compare with measurements of a final model."""
FLOAT: Final = "fp32"
POINTS: Final = 1.0
"""A run reaches its target when it is within this many points of plain averaging at fp32."""


@dataclass(frozen=True)
class Cell:
    """Identifies an accuracy by tier, run label and precision (or another key of `StoredRun.accuracy`)."""

    tier: str
    label: str
    evaluated_at: str = FLOAT

    @property
    def plain(self) -> "Cell":
        """Plain averaging at fp32 on the same tier, which is the usual baseline."""
        return Cell(self.tier, FLOAT)


@dataclass(frozen=True)
class StoredRun:
    """The stored result of one run.

    Attributes:
        examined: the study's measurements of the final model, or None if they are still missing. Accuracies are under
            `accuracy`, with keys that differ from the outcome's precisions.
    """

    outcome: Outcome
    examined: Mapping[str, Any] | None

    def accuracy(self, evaluated_at: str) -> float | None:
        """Return an accuracy as a fraction: the mean of the last rounds for a precision, else the final model's."""
        if evaluated_at.startswith(FINAL):
            return self.outcome.accuracy.get(evaluated_at.removeprefix(FINAL), (None,))[-1]
        if evaluated_at in self.outcome.accuracy:
            return self.outcome.mean(evaluated_at)
        return (self.examined or {}).get("accuracy", {}).get(evaluated_at)


@dataclass(frozen=True)
class Results:
    """The planned runs of a study, in order, and their stored results by run name."""

    runs: Sequence[Run]
    stored: Mapping[str, StoredRun] = field(repr=False)

    @property
    def missing(self) -> list[Run]:
        """Planned runs without a result."""
        return [run for run in self.runs if run.name not in self.stored]

    def of(self, tier: str, label: str) -> Iterator[tuple[int, StoredRun]]:
        """Seed and result of every finished run with a label."""
        for run in self.runs:
            if (run.tier, run.label) == (tier, label) and run.name in self.stored:
                yield run.seed, self.stored[run.name]

    def outcomes(self, tier: str, label: str) -> dict[int, Outcome]:
        """Outcomes by seed."""
        return {seed: stored.outcome for seed, stored in self.of(tier, label)}

    def accuracies(self, cell: Cell) -> dict[int, float]:
        """Accuracy in percent by seed."""
        found = ((seed, stored.accuracy(cell.evaluated_at)) for seed, stored in self.of(cell.tier, cell.label))
        return {seed: 100.0 * value for seed, value in found if value is not None}

    def percents(self, cell: Cell) -> list[float]:
        """Accuracies of all seeds in percent."""
        return list(self.accuracies(cell).values())

    def pairs(self, tier: str, label: str, against: str) -> list[tuple[Outcome, Outcome]]:
        """Pair the outcomes of two labels, for each seed that both have."""
        ours = self.outcomes(tier, label)
        theirs = self.outcomes(tier, against)
        return [(ours[seed], theirs[seed]) for seed in sorted(ours.keys() & theirs.keys())]

    def gaps(self, cell: Cell, against: Cell) -> dict[int, float]:
        """The difference between two accuracies in points, for each seed that both have."""
        ours = self.accuracies(cell)
        theirs = self.accuracies(against)
        return {seed: ours[seed] - theirs[seed] for seed in sorted(ours.keys() & theirs.keys())}

    def curve(self, tier: str, label: str, costs: Callable[[Outcome], Iterable[float]]) -> list[tuple[float, float]]:
        """Return the first seed's cumulative cost and accuracy in percent, for each evaluated round."""
        for outcome in self.outcomes(tier, label).values():
            percents = [100 * value for value in outcome.accuracy[FLOAT]]
            return list(zip(list(accumulate(costs(outcome)))[-len(percents) :], percents, strict=True))
        return []

    def examined(self, tier: str, label: str, *keys: str) -> dict[int, Any]:
        """Return the measurement under the nested `keys`, by seed."""
        values: dict[int, Any] = {}
        for seed, stored in self.of(tier, label):
            value: Any = stored.examined
            for key in keys:
                value = value.get(key) if isinstance(value, dict) else None
            if value is not None:
                values[seed] = value
        return values


@dataclass(frozen=True)
class RunTable:
    """One study's rows in a JSON Lines file with the columns `study`, `run`, `outcome` and `examined`.

    Earlier versions wrote a file `<run>.json` for each run to `old_folder`. Such a file overrides the run's row.
    """

    path: Path
    study: str
    old_folder: Path

    def read(self, runs: Sequence[Run]) -> Results:
        """Look up the results of `runs`. A result counts only if it was computed with the same setup."""
        rows = self._rows()
        found = {}
        for run in runs:
            old = self.old_folder / f"{run.name}.json"
            texts = {}
            if row := rows.get((self.study, run.name)):
                texts[f"{self.path}, row {run.name}"] = row
            if old.exists():
                texts[str(old)] = old.read_bytes()
            for source, text in texts.items():
                with _parsed(source, text) as document:
                    stored = StoredRun(Outcome.from_json(document["outcome"]), document["examined"])
                if stored.outcome.setup == run.setup:
                    found[run.name] = stored
        return Results(runs, found)

    def write(self, run: Run, stored: StoredRun) -> None:
        """Add or replace a run's row. The folder is locked, because several studies may run at the same time."""
        row = {"study": self.study, "run": run.name, "outcome": stored.outcome.to_json(), "examined": stored.examined}
        self.path.parent.mkdir(parents=True, exist_ok=True)
        folder = os.open(self.path.parent, os.O_RDONLY)
        try:
            fcntl.flock(folder, fcntl.LOCK_EX)
            rows = self._rows() | {(self.study, run.name): json.dumps(row, ensure_ascii=False).encode()}
            write_atomic(self.path, *(rows[key] + b"\n" for key in sorted(rows)), mode=0o644)
        finally:
            os.close(folder)
        (self.old_folder / f"{run.name}.json").unlink(missing_ok=True)

    def _rows(self) -> dict[tuple[str, str], bytes]:
        rows = {}
        for number, line in enumerate(self.path.read_bytes().splitlines() if self.path.exists() else (), 1):
            if line.strip():
                with _parsed(f"{self.path}, line {number}", line) as row:
                    rows[row["study"], row["run"]] = line
        return rows


@contextmanager
def _parsed(source: str, text: bytes) -> Iterator[Any]:
    """Parse JSON, and name `source` in any error that reading its fields causes."""
    try:
        yield json.loads(text)
    except (ValueError, TypeError, KeyError) as error:
        raise ValueError(f"{source}: {error!r}: expected the result of a run; remove it to run again") from error


def target(plain: Outcome) -> float:
    """The accuracy to reach, from the run of plain averaging."""
    return plain.mean(FLOAT) - POINTS / 100


def round_at(outcome: Outcome, accuracy: float) -> int | None:
    """Return the first evaluated round that reaches an accuracy, or None."""
    first = outcome.setup.rounds - outcome.setup.evaluated_rounds + 1
    return next((first + place for place, value in enumerate(outcome.accuracy[FLOAT]) if value >= accuracy), None)


def cost_until(outcome: Outcome, accuracy: float, costs: Sequence[float]) -> float:
    """Sum the costs of the rounds until a run reaches an accuracy. The sum is infinite if it never does."""
    number = round_at(outcome, accuracy)
    return inf if number is None else sum(costs[:number])


def round_mj(outcome: Outcome) -> list[float]:
    """Return the energy of each round, for both directions together."""
    return [up + down for up, down in zip(outcome.up_mj, outcome.down_mj, strict=True)]
