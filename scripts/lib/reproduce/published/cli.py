"""Check the claims of the five published systems in pretrained fleets, and write a record and plots for each.

Every finished fleet is kept, so the command resumes after an interruption. It uses one core: start it several times
to use more. Afterwards, scripts/docs writes the page "Published systems".
"""

import argparse
import json
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import evidence

from bitfleet.aggregator.jobs.pretrained.network import resized_network
from bitfleet.common.status_line import status_line
from bitfleet.common.terminal import console, say
from bitfleet.datasets import DataError, load
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.model import OnProgress
from bitfleet.protocol.errors import ExpectedError
from bitfleet.protocol.model.architecture import Shape
from bitfleet.simulation.fine_tuning import DEVICES, PIXELS
from reproduce.cli import FOLDER, INTERRUPTED, RESULTS, some_of
from reproduce.published import quick
from reproduce.published.fleets import TEST, TRAIN, VALIDATION
from reproduce.published.kept import Busy
from reproduce.published.runs import PictureSet, Runs
from reproduce.published.systems import NARROWER, SYSTEMS

NAME: Final = "reproduce/published"
SEEDS: Final = {"meters-large": 3, "cifar-large": 1}
POLL_S: Final = 2.0


def main(line: Sequence[str] | None = None) -> int:
    arguments = _arguments(line)
    records = arguments.records or (arguments.keep / "quick" if arguments.quick else RESULTS / "published")
    options = "--quick" if arguments.quick else "--sets SETS"
    if arguments.renew:
        options += f" --renew {arguments.renew}"
    try:
        with temporary_folder() as folder, status_line(console(stderr=True), "reading the pictures") as progress:
            runs = _runs(arguments, folder, progress)
            waiting = deque(arguments.systems)
            while waiting:
                system = waiting.popleft()
                try:
                    _record(system, replace(runs, used={}, renewed=arguments.renew), records, options)
                except Busy:
                    waiting.append(system)
                    progress("waiting for another process", None)
                    time.sleep(POLL_S)
    except KeyboardInterrupt:
        say("interrupted; the same command resumes after the last finished fleet", stderr=True)
        return INTERRUPTED
    except ExpectedError as error:
        say(str(error), label="error", style="red", stderr=True)
        return 2
    return 0


def _runs(arguments: argparse.Namespace, folder: Path, progress: OnProgress) -> Runs:
    if arguments.quick:
        sets = [_read(quick.write_set(folder), quick.SHAPE, 1)]
        return Runs(sets, quick.write_network(folder), quick.JOB, 1, arguments.keep, progress)
    sets = [_read(arguments.sets / name, (3, PIXELS, PIXELS), seeds) for name, seeds in SEEDS.items()]
    return Runs(sets, resized_network(folder / "start", PIXELS), {}, DEVICES, arguments.keep, progress)


def _read(folder: Path, shape: Shape, seeds: int) -> PictureSet:
    if not folder.is_dir():
        raise DataError(f"{folder} does not exist: build it with scripts/bench/sets")
    splits = {split: load(folder / split, input_shape=shape) for split in (TRAIN, VALIDATION, TEST)}
    return PictureSet(folder.name, splits, seeds)


def _record(system: str, runs: Runs, records: Path, options: str) -> None:
    file = records / f"{system}.json"
    recorded = _fleets_in(file, runs.renewed) if runs.renewed else {}
    report = SYSTEMS[system](replace(runs, recorded=recorded))
    earlier = evidence.read(file) if runs.renewed else []
    figures = {each.name: each for each in (*earlier, *report.figures)}
    fleets = recorded | {title: {"fleet": title, **each.summary} for title, each in runs.used.items()}
    evidence.write(
        file,
        NAME,
        list(figures.values()),
        wall_s=sum(each["cpu_s"] for each in fleets.values()),
        packages=("numpy", "onnxruntime"),
        command=f"scripts/{NAME} {options} --systems {system}",
        runs=list(fleets.values()),
    )
    for name, drawn in report.plots.items():
        (records / f"{system}-{name}.svg").write_text(drawn, encoding="utf-8")
    say(f"written: {file}")


def _fleets_in(file: Path, rung: str) -> dict[str, dict[str, Any]]:
    """Read the summaries of a record's fleets by title. Some must be of this rung."""
    fleets = json.loads(file.read_text(encoding="utf-8"))["runs"] if file.exists() else []
    if not any(rung in each[VALIDATION] for each in fleets):
        raise ExpectedError(f"{file} has no fleet that fine-tunes {rung}: choose others with --systems")
    return {each["fleet"]: each for each in fleets}


def _arguments(line: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(f"scripts/{NAME}", description=__doc__)
    inputs = parser.add_mutually_exclusive_group(required=True)
    inputs.add_argument("--sets", type=Path, help=f"the folder of scripts/bench/sets, with {' and '.join(SEEDS)}")
    inputs.add_argument("--quick", action="store_true", help="digits and a narrow network: does everything work?")
    names = list(SYSTEMS)
    parser.add_argument("--systems", type=partial(some_of, names), default=names, help=f"any of {','.join(names)}")
    parser.add_argument("--renew", choices=NARROWER, default="", help="play only this rung, and keep the other rows")
    parser.add_argument("--keep", type=Path, default=FOLDER / "published", help="folder for the finished fleets")
    parser.add_argument("--records", type=Path, help="folder for records and plots (default docs/results/published)")
    return parser.parse_args(line)
