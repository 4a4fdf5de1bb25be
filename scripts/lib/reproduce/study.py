"""The definition of a study, and its report from stored runs: terminal output, Markdown, SVG and JSON."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import evidence
from evidence import Figure, Table, figure_table

from bitfleet.aggregator.merge.global_model import GlobalModel
from reproduce.figures import Spec, evaluate
from reproduce.results import Results
from reproduce.run import Run

SEEDS: Final = (0, 1, 2)
Examine = Callable[[Run, GlobalModel], dict[str, Any]]

PACKAGES = ("numpy", "onnxruntime", "torch")


def nothing(_run: Run, _model: GlobalModel) -> dict[str, Any]:
    """The default for `examine`. It is not a lambda, because workers import it by name."""
    return {}


@dataclass(frozen=True)
class Study:
    """One published system.

    Attributes:
        name: the name of its preset.
        title: the title of the report.
        published: where it was published, and with what results.
        runs: the runs of all tiers, with the first seed.
        figures: the figures and their limits.
        tables: makes the tables. Empty ones are not shown.
        plots: yields the file stem and SVG text of each plot. Empty ones are left out.
        examine: measures the final model of a run and returns JSON values.
        tiers: the tiers that can be selected.
    """

    name: str
    title: str
    published: str
    runs: Sequence[Run]
    figures: Sequence[Spec]
    tables: Callable[[Results], Iterable[Table]]
    plots: Callable[[Results], Iterable[tuple[str, str]]]
    examine: Examine = nothing
    tiers: Sequence[str] = ("f1", "f2", "smoke")

    def planned(self, tiers: Iterable[str] = (), seeds: Iterable[int] = SEEDS) -> list[Run]:
        """List the runs of the given tiers (default: all) by seed, so that stopping early leaves whole comparisons."""
        return [
            replace(run, setup=replace(run.setup, seed=seed))
            for tier in tiers or self.tiers
            for seed in seeds
            for run in self.runs
            if run.tier == tier
        ]


@dataclass(frozen=True)
class Report:
    """The figures and tables of a study. `gaps` says which runs and figures are missing."""

    figures: Sequence[Figure]
    tables: Sequence[Table]
    gaps: Sequence[str]


def write_report(study: Study, results: Results, path: Path, *, quick: bool, page: Path | None = None) -> Report:
    """Write the JSON document to `path`, Markdown to `page` or beside it, and plots into a folder of that name."""
    page = page or path.with_suffix(".md")
    figures, omitted = evaluate(study.figures, results, limits=not quick)
    tables = [table for table in [*study.tables(results), figure_table(figures)] if table.rows]
    parts = [f"# {study.title}", "", study.published, ""]
    if quick:
        tables = [replace(table, title=f"Quick run: {table.title}") for table in tables]
        parts += ["**Quick run**: digits, narrow networks, two rounds. It shows that everything works, nothing more.\n"]
    missing = {
        "not run yet": [run.name for run in results.missing],
        "figures omitted because runs are missing": omitted,
    }
    gaps = [f"{what}: {', '.join(names)}" for what, names in missing.items() if names]
    parts += [*(f"- {line}" for line in gaps), "", *(table.markdown() for table in tables)]
    folder = page.with_suffix("")
    folder.mkdir(parents=True, exist_ok=True)
    for name, drawn in study.plots(results):
        if drawn:
            (folder / f"{name}.svg").write_text(drawn)
            parts.append(f"![{name}]({folder.name}/{name}.svg)\n")
    page.write_text("\n".join(parts))
    wall_s = sum(stored.outcome.wall_s for stored in results.stored.values())
    evidence.write(path, f"reproduce/{study.name}", figures, wall_s=wall_s, packages=PACKAGES)
    return Report(figures, tables, gaps)
