"""The command line that all studies share: plan, run, examine, report."""

import argparse
import os
from collections.abc import Sequence
from concurrent.futures.process import BrokenProcessPool
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, Final

from rich.console import Console
from rich.table import Table

from bitfleet.common.terminal import shown
from bitfleet.provisioning.source import in_checkout
from bitfleet.simulation.checkpoint import CheckpointFolder
from bitfleet.simulation.pool import WorkerPool
from bitfleet.simulation.runner import final_model
from bitfleet.simulation.runner import run as simulate
from bitfleet.simulation.setup import SimulationError
from reproduce.results import Results, RunTable, StoredRun
from reproduce.run import Run, quick
from reproduce.study import SEEDS, Examine, Study, write_report

RESULTS: Final = in_checkout("docs", "results")
FOLDER: Final = in_checkout("simulations")
EXAMINING: Final = "interrupted while examining the final models; run the same command to resume"
INTERRUPTED: Final = 130
"""The exit status after Ctrl-C."""


def main(study: Study) -> int:
    """Run the command. The exit status is 1 if a figure misses its limit."""
    arguments = _arguments(study)
    console = Console()
    everything = _everything(study, arguments)
    path, table = _places(study, arguments)
    try:
        chosen = _chosen(everything, arguments)
        if arguments.plan or not arguments.report:
            done = {name for name, stored in table.read(chosen).stored.items() if stored.examined is not None}
            console.print(_plan(chosen, done, arguments.folder, arguments.workers))
            if arguments.plan:
                return 0
            _run(study, [run for run in chosen if run.name not in done], table, arguments)
        stored = table.read(everything).stored
        results = Results([run for run in everything if not run.faithful or run.name in stored], stored)
    except KeyboardInterrupt as error:
        console.print(shown(str(error) or EXAMINING, "yellow"))
        return INTERRUPTED
    except BrokenProcessPool:
        console.print("a worker died, perhaps because memory ran out; try again with fewer --workers", style="red")
        return 2
    except (SimulationError, ValueError) as error:
        console.print(shown(str(error), "red"))
        return 2
    page = path.with_suffix(".md")
    if page.parent == RESULTS:  # the manual has only a summary of each study
        page = arguments.folder / page.name
    made = write_report(study, results, path, quick=arguments.quick, page=page)
    for each in made.tables:
        console.print(each, "")
    for line in made.gaps:
        console.print(shown(line, "yellow"))
    console.print(shown(f"written: {path}, {page} and the plots in {page.with_suffix('')}"))
    return 1 if any(figure.met is False for figure in made.figures) else 0


def _everything(study: Study, arguments: argparse.Namespace) -> list[Run]:
    """Return all runs of the study, or only the selected ones with --quick."""
    if arguments.quick:
        return [quick(run) for run in study.planned(arguments.tier, arguments.seeds[:1])]
    return study.planned(seeds=sorted({*SEEDS, *arguments.seeds}))


def _chosen(runs: Sequence[Run], arguments: argparse.Namespace) -> list[Run]:
    """Return the runs that the arguments select. An `--only` pattern without a match is an error."""
    offered = [run for run in runs if run.tier in arguments.tier and run.seed in arguments.seeds]
    if arguments.only is None:
        return [run for run in offered if arguments.faithful or not run.faithful]
    chosen = set()
    for pattern in arguments.only.split(","):
        found = {run.name for run in offered if fnmatchcase(run.label, pattern) or fnmatchcase(run.name, pattern)}
        if not found:
            names = ", ".join(dict.fromkeys(run.label for run in offered))
            raise ValueError(f"--only {pattern!r}: expected a label or name of a run of these tiers and seeds: {names}")
        chosen |= found
    return [run for run in offered if run.name in chosen]


def _places(study: Study, arguments: argparse.Namespace) -> tuple[Path, RunTable]:
    """Return the path of the JSON document, and the table of runs. Quick runs stay out of the repository."""
    usual: Path = arguments.folder / "quick" if arguments.quick else RESULTS
    old_folder = arguments.runs or usual / "runs" / study.name
    table = RunTable((arguments.runs or usual) / "runs.jsonl", study.name, old_folder)
    return arguments.json or usual / f"{study.name}.json", table


def _run(study: Study, runs: Sequence[Run], table: RunTable, arguments: argparse.Namespace) -> None:
    """Compute the runs, then examine their models. Finished runs are stored even after an interruption."""
    setups = [run.setup for run in runs]
    folder = arguments.folder
    try:
        outcomes = simulate(setups, folder, arguments.workers, arguments.device, show=True, cluster=arguments.cluster)
    finally:
        for run in runs:
            if outcome := CheckpointFolder(folder, run.setup).finished():
                table.write(run, StoredRun(outcome, None))
    with WorkerPool(arguments.workers, "cpu") as pool:
        answers = [pool.submit(_examined, study.examine, run, folder.absolute()) for run in runs]
        for run, outcome, answer in zip(runs, outcomes, answers, strict=True):
            table.write(run, StoredRun(outcome, answer.result()))


def _examined(examine: Examine, run: Run, folder: Path) -> dict[str, Any]:
    return examine(run, final_model(run.setup, folder))


def _plan(runs: Sequence[Run], done: set[str], checkpoints: Path, workers: int) -> Table:
    table = Table("run", "network", "trained at", "method", "state", "minutes", title="Plan", title_justify="left")
    left_s = 0.0
    for run in runs:
        is_done = run.name in done
        left_s += 0 if is_done else run.estimate_s
        setup = run.setup
        is_started = CheckpointFolder(checkpoints, setup).checkpoint.exists()
        state = "done" if is_done else "started" if is_started else "to do"
        table.add_row(run.name, setup.network, setup.precision, setup.method, state, f"{run.estimate_s / 60:.1f}")
    table.caption = f"about {left_s / 60 / min(workers, max(len(runs), 1)):.0f} minutes left on {workers} cores"
    return table


def _arguments(study: Study) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog=f"scripts/reproduce/{study.name}",
        description=f"{study.title}. {study.published}",
        epilog="Interrupted runs resume where they stopped. Finished runs are stored and not repeated.",
    )
    tiers = ",".join(study.tiers)
    parser.add_argument(
        "--tier", type=partial(some_of, study.tiers), default=study.tiers, help=f"any of {tiers} (default all)"
    )
    parser.add_argument("--seeds", type=numbers, default=list(SEEDS), help="comma-separated numbers (default 0,1,2)")
    parser.add_argument("--only", metavar="RUNS", help="comma-separated labels or names, * allowed")
    parser.add_argument("--faithful", action="store_true", help="also run the scheme exactly as published")
    parser.add_argument("--quick", action="store_true", help="digits, narrow networks, two rounds, one seed: no limits")
    parser.add_argument("--plan", action="store_true", help="show the runs and how long they may take, and stop")
    parser.add_argument("--report", action="store_true", help="only rebuild the report from the stored runs")
    parser.add_argument("--json", type=Path, metavar="FILE", help=f"default {RESULTS}/{study.name}.json")
    parser.add_argument("--runs", type=Path, metavar="DIR", help=f"folder for runs.jsonl (default {RESULTS})")
    parser.add_argument("--folder", type=Path, default=FOLDER, help="folder for checkpoints and final models")
    parser.add_argument("--workers", type=int, default=os.cpu_count() or 1, help="processes (default: one per core)")
    parser.add_argument("--cluster", default="", metavar="ADDRESS", help="train on this Dask scheduler's workers")
    parser.add_argument(
        "--device", default="auto", choices=("auto", "cpu", "cuda"), help="PyTorch device (default auto)"
    )
    return parser.parse_args()


def some_of(choices: Sequence[str], text: str) -> list[str]:
    """Parse a comma-separated subset of `choices`."""
    chosen = text.split(",")
    if not set(chosen) <= set(choices):
        raise argparse.ArgumentTypeError(f"{text!r}: expected some of {','.join(choices)}")
    return chosen


def numbers(text: str) -> list[int]:
    """Parse a comma-separated list of integers."""
    try:
        return [int(part) for part in text.split(",")]
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text!r}: expected comma-separated numbers") from error
