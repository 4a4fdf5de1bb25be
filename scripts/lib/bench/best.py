"""Compare `bitfleet learn --best` with plain `learn`, by their files on test pictures that neither command is given.

    scripts/bench/best --data SETS/{dice,trail}              about three minutes a set
    scripts/bench/best --data SETS/{dice,trail} --seeds 3    about two minutes a set and seed

Each command has one core. Its time is the processor time of the whole command.

With --seeds, the search is restricted to the network that it fine-tunes, and repeated. Each run gives the accuracy
before and after its last run on all pictures.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import fmean, median
from typing import Any, Final, NamedTuple

from evidence import Figure, at_least, at_most, measured

import bitfleet
from bench.best_seeds import run_with_seed, spread_figures
from bench.harness import console, finish, limited, options, scratch
from bench.learning_figures import note_with
from bitfleet.common.terminal import shown
from bitfleet.model import NetworkResult

PACKAGES: Final = ("numpy", "onnxruntime")


class Outcome(NamedTuple):
    """A command's accuracy in percent, its time, and the models that it has tried."""

    accuracy: float
    cpu_s: float
    tried: list[dict[str, Any]]


def main() -> None:
    parser = options(__doc__, quick="only the first set, no limits")
    parser.add_argument("--data", type=Path, nargs="+", required=True, metavar="FOLDER", help="sets of pictures")
    parser.add_argument("--seeds", type=int, default=0, help="measure the spread over this many seeds instead")
    arguments = parser.parse_args()
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    sets = arguments.data[:1] if arguments.quick else arguments.data
    if arguments.seeds:
        seeded = [run_with_seed(data, seed) for data in sets for seed in range(arguments.seeds)]
        finish(arguments, spread_figures(seeded), PACKAGES, runs=[run._asdict() for run in seeded])
    plain = dict[str, Outcome]()
    best = dict[str, Outcome]()
    for data in sets:
        plain[data.name] = _learn(data)
        best[data.name] = outcome = _learn(data, "--best")
        console.print(
            shown(f"{data.name}: {plain[data.name].accuracy:.1f} to {outcome.accuracy:.1f} %, {_choice(outcome)}")
        )
    runs = [{"data": name, "tried": outcome.tried} for name, outcome in best.items()]
    finish(arguments, limited(_figures(plain, best), arguments), PACKAGES, runs=runs)


def _learn(data: Path, *more: str) -> Outcome:
    file = scratch() / "model.onnx"
    command = [sys.executable, "-Pm", "bitfleet", "learn", str(data / "train"), "--out", str(file), "--json", *more]
    began_s = _children_s()
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode:
        sys.exit(ran.stderr)
    cpu_s = _children_s() - began_s
    return Outcome(100 * bitfleet.load(file).evaluate(data).accuracy, cpu_s, json.loads(ran.stdout)["networks"])


def _children_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def _choice(outcome: Outcome) -> str:
    return next(NetworkResult(**tried).title for tried in outcome.tried if tried["chosen"])


def _figures(plain: Mapping[str, Outcome], best: Mapping[str, Outcome]) -> Iterator[Figure]:
    for name, outcomes, least in (("plain", plain, None), ("best", best, at_least(82.5))):
        accuracies = {data: outcome.accuracy for data, outcome in outcomes.items()}
        note = note_with("of the test pictures", accuracies)
        yield measured(f"{name}.accuracy", fmean(accuracies.values()), "%", least, note, digits=2)
        seconds = [outcome.cpu_s for outcome in outcomes.values()]
        yield measured(f"{name}.time", median(seconds), "s", at_most(300), values=seconds, digits=0)
    for data, outcome in best.items():
        yield measured(
            f"{data}.gain", outcome.accuracy - plain[data].accuracy, "points", note=_choice(outcome), digits=2
        )
