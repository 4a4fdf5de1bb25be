"""The kinds of figure in a study; each is None if a run that it needs is missing.

Accuracies are in percent and their differences in points. Gaps are computed per seed, since both runs of a pair start
from the same weights and the same partition. The figure is their mean, and its spread runs from the smallest to the
largest.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from statistics import fmean
from typing import Any, Protocol

from evidence import Bound, Figure, at_least, averaged, measured

from bitfleet.simulation.setup import Outcome, bits_per_parameter
from reproduce.results import Cell, Results

Numbers = Callable[[Results], Sequence[float]]


class Spec(Protocol):
    """The definition of a figure."""

    @property
    def name(self) -> str: ...

    def figure(self, results: Results) -> Figure | None: ...


@dataclass(frozen=True)
class Gap:
    """The difference between two accuracies in points, averaged over the seeds that both have."""

    name: str
    cell: Cell
    against: Cell
    bound: Bound | None = None
    note: str = ""

    def figure(self, results: Results) -> Figure | None:
        gaps = results.gaps(self.cell, self.against)
        if not gaps:
            return None
        means = (fmean(results.accuracies(cell)[seed] for seed in gaps) for cell in (self.cell, self.against))
        accuracies = " against ".join(f"{mean:.2f} %" for mean in means)
        return averaged(self.name, list(gaps.values()), "points", self.bound, _notes(accuracies, self.note))


@dataclass(frozen=True)
class Range:
    """The difference between the best and the worst seed of one cell."""

    name: str
    cell: Cell
    bound: Bound | None = None
    note: str = ""

    def figure(self, results: Results) -> Figure | None:
        values = results.percents(self.cell)
        if len(values) < 2:
            return None
        note = _notes("accuracy " + ", ".join(f"{value:.2f} %" for value in values), self.note)
        return measured(self.name, max(values) - min(values), "points", self.bound, note, of=len(values))


@dataclass(frozen=True)
class LargestDrop:
    """The largest drop in mean accuracy from one point of a curve to any later one. It needs every point."""

    name: str
    cells: Sequence[Cell]
    bound: Bound | None = None
    note: str = ""

    def figure(self, results: Results) -> Figure | None:
        points = [results.percents(cell) for cell in self.cells]
        if not all(points):
            return None
        fall = max(0.0, *(fmean(before) - fmean(after) for before, after in combinations(points, 2)))
        return measured(self.name, fall, "points", self.bound, self.note, of=min(map(len, points)))


@dataclass(frozen=True)
class PerSeed:
    """A figure that combines one number per seed.

    `numbers` extracts them from the results. `combined` is their mean, or `max` or `min` if the worst seed counts.
    """

    name: str
    unit: str
    numbers: Numbers
    bound: Bound | None = None
    note: str = ""
    combined: Callable[[Iterable[float]], float] = fmean

    def figure(self, results: Results) -> Figure | None:
        values = self.numbers(results)
        if not values:
            return None
        return measured(self.name, self.combined(values), self.unit, self.bound, self.note, values=values)


def fact(name: str, measure: Callable[[], float], unit: str, bound: Bound, note: str) -> PerSeed:
    """A figure that needs no run."""
    return PerSeed(name, unit, lambda _: [measure()], bound, note)


def examined(tier: str, label: str, number: Callable[[Any], float | None]) -> Numbers:
    """Apply `number` to the measurements of each final model, and leave out None."""
    return lambda results: [each for each in map(number, results.examined(tier, label).values()) if each is not None]


def of_each(tier: str, label: str, number: Callable[[Outcome], float]) -> Numbers:
    """Apply `number` to the outcome of each seed."""
    return lambda results: [number(outcome) for outcome in results.outcomes(tier, label).values()]


def of_pairs(tier: str, label: str, against: str, number: Callable[[Outcome, Outcome], float]) -> Numbers:
    """Apply `number` to the outcomes of two labels, for each seed that both have."""
    return lambda results: [number(ours, theirs) for ours, theirs in results.pairs(tier, label, against)]


def link_bits(tier: str, label: str, *, down: bool = False) -> Numbers:
    """Bits per parameter, device and round of a run's updates, or of its base models."""
    return of_each(tier, label, lambda each: bits_per_parameter(each.setup, each.down_bytes if down else each.up_bytes))


def evaluate(specs: Iterable[Spec], results: Results, *, limits: bool) -> tuple[list[Figure], list[str]]:
    """Return the figures whose runs exist, and the names of the others. Quick runs have no `limits`."""
    figures: list[Figure] = []
    omitted: list[str] = []
    for spec in specs:
        figure = spec.figure(results)
        if figure is None:
            omitted.append(spec.name)
        else:
            short = replace(figure, name=f"quick.{figure.name}", limit=None, met=None)
            figures.append(figure if limits else short)
    return figures, omitted


def gap_limits(limits: dict[int, float], more: float = 0.0) -> dict[int, Bound]:
    """Return the lower bound of the gap for each width, lowered by `more` points."""
    return {bits: at_least(round(number - more, 3)) for bits, number in limits.items()}


def _notes(*parts: str) -> str:
    return "; ".join(part for part in parts if part)
