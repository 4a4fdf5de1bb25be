"""Compare a fleet's whole job with Flower's FedAvg of the whole ResNet18 in PyTorch, followed by ONNX Runtime's int8.

    scripts/bench/fedavg SETS/{meters,fruit,trail,office}    about an hour
    scripts/bench/fedavg SETS/meters --quick                 the shortest training on both sides
    scripts/bench/fedavg SETS/meters --only flower --rates 1e-3 --samples 2880 8640 --keep RUNS

Both sides run as real processes on loopback, with the same pictures on the same devices: three, or one for each site.
Flower gets the input size, crop, augmentation and flips of a fleet at W4A4@96. Its rate is chosen at the first length,
and then its length, on a set's `val` pictures. A set without them gets the choice that is best on the others.

bitfleet's bytes include headers and status messages, and Flower's are only its arrays and the final file. A device's
time and memory are those of the agent with its trainer, or of Flower's client. Neither side's server is counted.
"""

from argparse import ArgumentParser, Namespace
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from statistics import fmean
from typing import Final

from evidence import Figure, averaged, measured, typical

from bench import fedavg_fleet, fedavg_flower, runtimes
from bench.fedavg_flower import ROUNDS, Inputs, Recipe
from bench.fedavg_runs import MB, Outcome, PictureSet, kept
from bench.harness import console, finish, inference_ms, options, scratch
from bitfleet.datasets import DataError, load
from bitfleet.model import Model

RATES: Final = (1e-3, 3e-4)
SAMPLES: Final = (8640,)
"""As many as both runs of a default fleet."""
QUICK_SAMPLES: Final = 96
TURNS: Final = 100
"""How often each file is timed."""


@dataclass(frozen=True)
class Result:
    """One side's job on a set. `accuracies` has a percentage for each folder of test pictures."""

    side: str
    pictures: PictureSet
    outcome: Outcome
    accuracies: Sequence[float]
    choices: Sequence[Figure] = ()

    @property
    def name(self) -> str:
        return f"{self.pictures.name}.{self.side}"


class FlowerRuns:
    """Flower's jobs on one set. `validated` has the accuracy on the validation pictures of each recipe tried."""

    def __init__(self, pictures: PictureSet, keep: Path) -> None:
        self.pictures = pictures
        self.inputs = Inputs.of_fleet(pictures, keep)
        self.validated = dict[Recipe, float]()
        self._keep = keep

    def outcome(self, recipe: Recipe) -> Outcome:
        name = f"{self.pictures.name}-flower-{recipe.samples}-{recipe.rate:g}"
        return kept(self._keep, name, partial(fedavg_flower.play, self.pictures, self.inputs, recipe))

    def validate(self, recipe: Recipe) -> float:
        if recipe not in self.validated:
            onnx = self.outcome(recipe).onnx
            self.validated[recipe] = fedavg_flower.accuracy(onnx, self.inputs, self.pictures.validation)
            console.print(f"{self.pictures.name}, {recipe}: {self.validated[recipe]:.1f} % on val")
        return self.validated[recipe]


def main() -> None:
    parser = _parser()
    arguments = parser.parse_args()
    if arguments.quick:
        arguments.rates = arguments.rates[:1]
        arguments.samples = [QUICK_SAMPLES]
    try:
        sets = [PictureSet.read(folder.resolve()) for folder in arguments.data]
    except DataError as error:
        parser.error(str(error))
    has_choice = arguments.only != "bitfleet" and len(arguments.rates) * len(arguments.samples) > 1
    if has_choice and not any(each.validation.is_dir() for each in sets):
        parser.error("no set has the folder val: add one that has, or give one rate and one length")
    keep = arguments.keep or scratch()
    keep.mkdir(parents=True, exist_ok=True)
    theirs = [] if arguments.only == "bitfleet" else list(_flower_results(sets, keep, arguments))
    ours = [] if arguments.only == "flower" else list(_bitfleet_results(sets, keep, arguments))
    figures = [figure for result in (*ours, *theirs) for figure in _figures(result)]
    if ours and theirs:
        figures += (figure for pair in zip(ours, theirs, strict=True) for figure in _latencies(*pair))
    finish(arguments, figures, ("numpy", "onnxruntime", "torch"))


def _parser() -> ArgumentParser:
    parser = options(__doc__, quick="one rate, and the shortest training")
    parser.add_argument("data", type=Path, nargs="+", metavar="SET", help="a folder with train and test, or with sites")
    parser.add_argument("--rates", type=float, nargs="+", default=RATES, help="Flower's learning rates to choose from")
    parser.add_argument("--samples", type=int, nargs="+", default=SAMPLES, help="Flower's lengths to choose from")
    parser.add_argument("--only", choices=("bitfleet", "flower"), help="run only this side")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep each outcome here, and reuse those found")
    return parser


def _bitfleet_results(sets: Sequence[PictureSet], keep: Path, arguments: Namespace) -> Iterator[Result]:
    samples = QUICK_SAMPLES if arguments.quick else None
    for pictures in sets:
        name = f"{pictures.name}-bitfleet-{samples or 'default'}"
        outcome = kept(keep, name, partial(fedavg_fleet.play, pictures, samples))
        model = Model(outcome.onnx)
        yield Result("bitfleet", pictures, outcome, [100 * model.evaluate(each).accuracy for each in pictures.tests])


def _flower_results(sets: Sequence[PictureSet], keep: Path, arguments: Namespace) -> Iterator[Result]:
    all_runs = [FlowerRuns(pictures, keep) for pictures in sets]
    with_validation = [runs for runs in all_runs if runs.pictures.validation.is_dir()]
    for runs in all_runs:
        judges = [runs] if runs in with_validation else with_validation
        recipe = _best_recipe(judges, arguments.rates, arguments.samples)
        outcome = runs.outcome(recipe)
        accuracies = [fedavg_flower.accuracy(outcome.onnx, runs.inputs, each) for each in runs.pictures.tests]
        yield Result("flower", runs.pictures, outcome, accuracies, list(_choices(runs, recipe)))


def _best_recipe(judges: Sequence[FlowerRuns], rates: Sequence[float], lengths: Sequence[int]) -> Recipe:
    """Choose the rate at the first length, and then the length, by the mean validation accuracy of these sets."""

    def best(recipes: Sequence[Recipe]) -> Recipe:
        if len(recipes) == 1:
            return recipes[0]
        return max(recipes, key=lambda recipe: fmean(runs.validate(recipe) for runs in judges))

    rate = best([Recipe(lengths[0], rate) for rate in rates]).rate
    return best([Recipe(samples, rate) for samples in lengths])


def _choices(runs: FlowerRuns, chosen: Recipe) -> Iterator[Figure]:
    yield measured("samples", chosen.samples, "", note=f"of all devices, in {ROUNDS} rounds")
    yield measured("rate", chosen.rate, "", digits=6)
    yield measured("flipped", sum(map(bool, runs.inputs.flips)), "classes")
    for recipe, percent in sorted(runs.validated.items()):
        yield measured(f"val.{recipe.samples}.{recipe.rate:g}", percent, "%", digits=1)


def _figures(result: Result) -> Iterator[Figure]:
    costs = result.outcome.costs
    figures = [
        averaged("accuracy", result.accuracies, "%"),
        measured("sent", costs.sent_mb, "MB"),
        measured("received", costs.received_mb, "MB"),
        measured("time", costs.cpu_s, "s", note="of a device's processor time", digits=1),
        measured("memory", costs.memory_mb, "MB", note="resident, at the peak", digits=0),
        measured("file", len(result.outcome.onnx) / MB, "MB"),
        *result.choices,
    ]
    return (replace(each, name=f"{result.name}.{each.name}") for each in figures)


def _latencies(ours: Result, theirs: Result) -> Iterator[Figure]:
    """Time the files in turns, on one thread. Test pictures matter, because our kernels skip zeros."""
    pixels = Model(ours.outcome.onnx).pixels
    pictures_NCHW = load(ours.pictures.tests[0], input_shape=(3, pixels, pixels)).pictures_NCHW
    sessions = {
        f"{ours.name}.latency": runtimes.onnxruntime(ours.outcome.onnx),
        f"{ours.name}.latency.standard": runtimes.onnxruntime(ours.outcome.onnx, standard=True),
        f"{theirs.name}.latency": runtimes.onnxruntime(theirs.outcome.onnx, standard=True),
    }
    times_ms = {name: list[float]() for name in sessions}
    for picture_CHW in islice(cycle(pictures_NCHW), TURNS):
        for name, infer in sessions.items():
            times_ms[name].append(inference_ms(partial(infer, picture_CHW[None])))
    for name, values in times_ms.items():
        yield typical(name, values, "ms", note="of processor time", digits=2)
