"""Measure the accuracy of a fleet's exported files before and after training, beside central fine-tuning.

    scripts/bench/sets SETS                                        build the pictures, once
    scripts/bench/learning --data SETS/{meters,waste} --seeds 3    about two minutes a set and seed
    scripts/bench/learning --data SETS/cifar-large --per-class 10 30 100 300 --central --plot curve.svg
    scripts/bench/learning --data SETS/waste --split val --job optimizer=fedavgm:0.5

A fleet has the real aggregator and the agents' tasks, without a broker. Choose settings with `--split val`.

    even          each device has an equal part of every class
    disjoint      the devices have no class in common
    wrong-labels  a tenth of the labels are wrong
    unbalanced    every second class has only ten pictures
    unlabelled    the devices also have the pictures of `more`, without their labels
"""

import json
from argparse import ArgumentParser, Namespace
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from bitfleet.machine.evidence import Bound, Figure, at_least, at_most, measured
from bitfleet.report import plots

from aggregator.pretrained.network import DEFAULT_CONFIG
from bench import learning_making
from bench.harness import console, finish, limited, options
from bench.learning_central import Central, fine_tune
from bench.learning_fleet import CASES, Outcome, Run, play
from edge.cores import usable_cores
from protocol.cli.terminal import shown
from protocol.model.rungs import Resized, parse_rung

RATES: Final = (1e-4, 3e-4, 1e-3)
MOST_BITS: Final = at_most(1.1)
MOST_LOSS: Final = at_most(8)
"""The points that training may cost a set. It costs `parking` almost seven."""
MOST_HELD_BACK_LOSS: Final = at_most(1)
SEVEN: Final = frozenset({"goods", "fruit", "trail", "waste", "bees", "meters", "parking"})
GOALS: Final = {
    ("W1A4@96.before", SEVEN): at_least(61),
    ("W1A4@96.after", SEVEN): at_least(69),
    ("W1A4@96.after", frozenset({"cifar-large"})): at_least(64),
}
"""The accuracy that default fleets must reach, by figure and sets."""

Values = Mapping[Run, float]
Curves = dict[str, dict[int, float]]
"""The mean percent right by the name of a curve, and by pictures per class."""


def main() -> None:
    arguments = _parser().parse_args()
    job = dict(arguments.job) | ({"training_passes": 1} if arguments.quick else {})
    runs = [
        Run(
            data.resolve(),
            tuple(arguments.rung),
            arguments.case,
            seed,
            arguments.devices,
            per_class,
            arguments.split,
            arguments.start,
            arguments.pixels,
            job,
            arguments.first,
        )
        for per_class in arguments.per_class
        for seed in range(arguments.seeds)
        for data in arguments.data
    ]
    with ProcessPoolExecutor(arguments.workers, get_context("spawn"), max_tasks_per_child=1) as pool:
        outcomes = {run: _shown(run, outcome) for run, outcome in zip(runs, pool.map(play, runs), strict=True)}
        central = _central(pool, outcomes, arguments) if arguments.central else {}
    figures = list[Figure]()
    for per_class in arguments.per_class:
        prefix = f"{per_class}." if per_class else ""
        some = {run: outcome for run, outcome in outcomes.items() if run.per_class == per_class}
        figures += _fleet_figures(prefix, some, arguments.rung)
        figures += _central_figures(prefix, {run: central[run] for run in some if run in central}, arguments.split)
    if arguments.making:
        figures += learning_making.figures(arguments.rung[0], arguments.start)
    if arguments.plot:
        _plot(arguments.plot, _curves(outcomes, central, arguments.rung, arguments.split))
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime", "torch"))


def _parser() -> ArgumentParser:
    parser = options(__doc__, quick="the shortest training, no limits")
    parser.add_argument("--data", type=Path, nargs="+", required=True, metavar="FOLDER", help="sets of pictures")
    parser.add_argument("--rung", nargs="+", default=["W4A4@96"], help="what the devices want, in turn (W4A4@96)")
    parser.add_argument("--first", default="", metavar="RUNG", help="a rung that the fleet has trained before those")
    parser.add_argument("--case", choices=CASES, default=CASES[0], help="how the pictures are divided (even)")
    parser.add_argument("--seeds", type=int, default=1, metavar="N", help="fleets for each set (1)")
    parser.add_argument("--devices", type=int, default=3, metavar="N", help="devices in a fleet (3)")
    parser.add_argument("--per-class", type=int, nargs="+", default=[0], metavar="N", help="pictures to train on (all)")
    parser.add_argument("--split", choices=("test", "val"), default="test", help="pictures to test on (test)")
    parser.add_argument("--start", type=Path, metavar="NAME", help="another pretrained network for the fleets")
    parser.add_argument("--pixels", type=int, default=0, metavar="N", help="another input size for the top rung")
    parser.add_argument("--job", type=_setting, nargs="+", default=[], metavar="KEY=VALUE", help="settings of the job")
    parser.add_argument("--central", action="store_true", help="also fine-tune centrally, with the fleet's passes")
    parser.add_argument("--rates", type=float, nargs="+", default=RATES, help="for that; the best on val is used")
    parser.add_argument("--making", action="store_true", help="also measure what making the first rung costs")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw accuracy against --per-class, as SVG")
    parser.add_argument("--workers", type=int, default=usable_cores(), metavar="N", help="processes (one a core)")
    return parser


def _setting(text: str) -> tuple[str, Any]:
    key, _, value = text.partition("=")
    with suppress(ValueError):
        return key, json.loads(value)
    return key, value


def _shown(run: Run, outcome: Outcome) -> Outcome:
    gains = ", ".join(f"{rung} {outcome.before[rung]:.1f} to {after:.1f} %" for rung, after in outcome.after.items())
    spent = f"{outcome.passes:,} passes in {outcome.cpu_s:.0f} s"
    console.print(shown("; ".join([f"{run.data.name}, seed {run.seed}: {gains}", spent, *outcome.notes])))
    return outcome


def _central(pool: ProcessPoolExecutor, outcomes: Mapping[Run, Outcome], arguments: Namespace) -> dict[Run, Central]:
    """Fine-tune at each rate, and return the results of the one rate that is best on all validation pictures."""
    rung = parse_rung(arguments.rung[0])
    pixels = rung.pixels if isinstance(rung, Resized) else arguments.pixels or DEFAULT_CONFIG["input_size"][-1]
    futures = {
        rate: {run: pool.submit(fine_tune, run, pixels, each.passes, rate) for run, each in outcomes.items()}
        for rate in arguments.rates
    }
    results = {rate: {run: each.result() for run, each in runs.items()} for rate, runs in futures.items()}
    validated = {rate: sum(each.right.get("val", 0) for each in runs.values()) for rate, runs in results.items()}
    console.print(", ".join(f"rate {rate:g}: {total:.1f} on val, summed" for rate, total in validated.items()))
    return results[max(validated, key=validated.__getitem__)]


def _fleet_figures(prefix: str, outcomes: Mapping[Run, Outcome], rungs: Sequence[str]) -> Iterator[Figure]:
    def values(of: Callable[[Outcome], float]) -> Values:
        return {run: of(outcome) for run, outcome in outcomes.items()}

    for rung in rungs:
        before = {run: outcome.before[rung] for run, outcome in outcomes.items()}
        after = {run: outcome.after[rung] for run, outcome in outcomes.items()}
        yield _mean(f"{prefix}{rung}.before", before, "%", "right before training")
        yield _mean(f"{prefix}{rung}.after", after, "%", "right after training")
        losses = _by_set({run: before[run] - after[run] for run in outcomes})
        yield measured(f"{prefix}{rung}.loss", max(losses.values()), "points", MOST_LOSS, "of the worst set", digits=2)
        if fallen := [loss for each in outcomes.values() for loss in each.held_back_losses[rung]]:
            note = f"of the worst of {len(fallen)} released trainings"
            name = f"{prefix}{rung}.held_back_loss"
            yield measured(name, max(fallen), "standard errors", MOST_HELD_BACK_LOSS, note, digits=2)
    yield _mean(f"{prefix}passes", values(lambda each: each.passes), "pictures", "that a fleet was asked to train on")
    yield _mean(f"{prefix}time", values(lambda each: each.cpu_s), "s", "of processor time for that, on all devices")
    yield _mean(f"{prefix}sent", values(lambda each: each.payload_bytes / 1e6), "MB", "in all updates of a fleet")
    most_bits = max(each.bits_per_weight for each in outcomes.values())
    yield measured(f"{prefix}bits", most_bits, "bits", MOST_BITS, "per weight, in the largest update", digits=2)


def _central_figures(prefix: str, results: Mapping[Run, Central], split: str) -> Iterator[Figure]:
    if results:
        right = {run: each.right[split] for run, each in results.items()}
        yield _mean(f"{prefix}central", right, "%", "right after central fine-tuning at fp32")
        yield _mean(
            f"{prefix}central.time", {run: each.cpu_s for run, each in results.items()}, "s", "of processor time"
        )


def _mean(name: str, values: Values, unit: str, note: str) -> Figure:
    """The mean over sets and seeds. The spread is that of the seeds."""
    seeds = [fmean(value for run, value in values.items() if run.seed == seed) for seed in {run.seed for run in values}]
    note += "; " + ", ".join(f"{folder} {value:.4g}" for folder, value in _by_set(values).items())
    return measured(name, fmean(seeds), unit, _goal(name, values), note, values=seeds, digits=2)


def _goal(name: str, values: Values) -> Bound | None:
    return GOALS.get((name, frozenset(_by_set(values)))) if all(run.is_default for run in values) else None


def _by_set(values: Values) -> dict[str, float]:
    names = dict.fromkeys(run.data.name for run in values)
    return {name: fmean(value for run, value in values.items() if run.data.name == name) for name in names}


def _curves(
    outcomes: Mapping[Run, Outcome], central: Mapping[Run, Central], rungs: Sequence[str], split: str
) -> Curves:
    points = defaultdict[str, defaultdict[int, list[float]]](lambda: defaultdict(list))
    for run, outcome in outcomes.items():
        if run in central:
            points["central fine-tuning, fp32"][run.per_class].append(central[run].right[split])
        for rung in rungs:
            points[f"fleet, {rung}, trained"][run.per_class].append(outcome.after[rung])
            points[f"fleet, {rung}, untrained"][run.per_class].append(outcome.before[rung])
    return {name: {count: fmean(values) for count, values in curve.items()} for name, curve in points.items()}


def _plot(file: Path, curves: Curves) -> None:
    figure, axes = plots.page("pictures per class", "right (%)")
    axes.set_xscale("log")
    for (name, curve), colour in zip(curves.items(), plots.COLOURS, strict=False):
        axes.plot(list(curve), list(curve.values()), "o-", color=colour, label=name)
        axes.set_xticks(list(curve), list(map(str, curve)))
    axes.minorticks_off()
    axes.legend(frameon=False)
    file.write_text(plots.svg(figure), encoding="utf-8")
