"""Measure the accuracy of a fleet's exported files before and after training, beside central fine-tuning.

    scripts/bench/sets SETS                                        build the pictures, once
    scripts/bench/learning --data SETS/{meters,waste} --seeds 3    about two minutes a set and seed
    scripts/bench/learning --data SETS/cifar-large --per-class 10 30 100 300 --central --plot curve.svg
    scripts/bench/learning --data SETS/waste --split val --job optimizer=fedavgm:0.5 --against optimizer=fedavg
    scripts/bench/learning --data SETS/{meters,pcb} --case sites --alone --untrained --keep RUNS
    scripts/bench/learning --data SETS/{traffic,wheels,office} --by-site --rung W8A8 --alone --untrained --seeds 3

Without --by-site, --alone does not fine-tune.
A fleet has the real aggregator and the agents' tasks, without a broker. Choose settings with `--split val`.
A gain or change is the mean of the sets' differences, and its spread is the 95 % confidence interval.

    even      each device has an equal part of every class
    sites     each has its own sites, days or objects; `even` if the files' names show too few of those
    disjoint  the devices have no class in common

With --by-site, a set has SITE/train and SITE/test, and each site is a device that is tested on its own pictures. In a
trial, one site has the following, and the others have all their labels. Without --untrained, each trial fine-tunes a
fleet for each site, and --alone fine-tunes too.

    0, 5, 15, 40, all  this many random labels; its other pictures are unlabelled
    picked-15          the labels that `bitfleet pick` asks for; also 5 and 40
    lacking            no picture of one class, on which it is tested
    two-classes        no labels, and pictures of only two classes
"""

import json
from argparse import ArgumentParser, Namespace
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from bitfleet.machine import evidence
from bitfleet.machine.evidence import Figure
from bitfleet.package import source
from bitfleet.report import plots

from aggregator.pretrained.network import DEFAULT_CONFIG
from bench import learning_figures, learning_making, learning_runs, learning_sites
from bench.harness import console, finish, limited, options, scratch
from bench.learning_figures import mean
from bench.learning_fleet import outcome_of
from bench.learning_pictures import CASES, has_sites
from bench.learning_runs import Central, Outcome, Run, start_of
from bench.learning_site_trials import TRIALS
from edge.cores import usable_cores
from edge.data import DataError
from protocol.cli.terminal import shown
from protocol.model.rungs import Resized, parse_rung
from protocol.networks import DEFAULT_NETWORK, PRETRAINED

RATES: Final = (1e-4, 3e-4, 1e-3)
NOT_BY_SITE: Final = ("metered", "case", "devices", "per_class", "split", "against", "central", "making", "workers")
"""The options that --by-site has no use for."""

Curves = dict[str, dict[int, float]]
"""The mean accuracy by the name of a curve, and by pictures per class."""


def main() -> None:
    parser = _parser()
    arguments = parser.parse_args()
    if arguments.network != DEFAULT_NETWORK.name and (arguments.start or arguments.pixels or arguments.central):
        parser.error("--network cannot be combined with --start, --pixels or --central")
    arguments.start = arguments.start or start_of(PRETRAINED[arguments.network])
    runs = _runs(arguments)
    if arguments.by_site is not None:
        _by_site(parser, arguments, runs)
    baseline_runs, baseline = _baseline(parser, arguments.against, runs)
    wanted = [*runs, *baseline_runs]
    if arguments.alone:
        wanted += [each for run in wanted for rung in run.rungs for each in _alone(run, rung)]
    with ProcessPoolExecutor(arguments.workers, get_context("spawn")) as pool:
        outcomes = _outcomes(pool, wanted, arguments.keep or scratch())
        fleets = {run: outcomes[run] for run in runs}
        central = _central(pool, fleets, arguments) if arguments.central else {}
    figures = list(_fleet_figures(runs, outcomes, arguments))
    baseline += _fleet_figures(baseline_runs, outcomes, arguments)
    changes = list(learning_figures.against(figures, baseline))
    if baseline and not changes:
        console.print("the baseline has none of these sets at these rungs")
    figures += changes
    for per_class in arguments.per_class:
        some = {run: each for run, each in central.items() if run.per_class == per_class}
        figures += _central_figures(_prefix(per_class), some, arguments.split)
    if arguments.making:
        figures += learning_making.figures(arguments.rung[0], arguments.start)
    if arguments.plot:
        _plot(arguments.plot, _curves(fleets, central, arguments.rung, arguments.split))
    details = [learning_runs.as_json(run, outcome) for run, outcome in outcomes.items()]
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime", "torch"), runs=details)


def _by_site(parser: ArgumentParser, arguments: Namespace, runs: Sequence[Run]) -> None:
    """Measure, and exit. Seeds only draw the labels, so each set has one run."""
    for name in NOT_BY_SITE:
        if getattr(arguments, name) != parser.get_default(name):
            parser.error(f"--by-site cannot be combined with --{name.replace('_', '-')}")
    if len(arguments.rung) > 1:
        parser.error("--by-site takes one --rung")
    try:
        learning_sites.main(arguments, [run for run in runs if not run.seed])
    except DataError as error:
        parser.error(str(error))


def _runs(arguments: Namespace) -> list[Run]:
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
            arguments.metered,
            trains=not arguments.untrained,
        )
        for per_class in arguments.per_class
        for seed in range(arguments.seeds)
        for data in arguments.data
    ]
    return [replace(run, case="even") if run.case == "sites" and not has_sites(run) else run for run in runs]


def _baseline(parser: ArgumentParser, words: Sequence[str], runs: Sequence[Run]) -> tuple[list[Run], list[Figure]]:
    """Return what --against names: the same runs with other settings, or the figures of a record."""
    if not words:
        return [], []
    if all("=" in word for word in words):
        return [replace(run, job={**run.job, **dict(map(_setting, words))}) for run in runs], []
    if len(words) > 1 or not Path(words[0]).is_file():
        parser.error(f"--against {' '.join(words)}: expected settings as KEY=VALUE, or one file that --json wrote")
    return [], evidence.read(Path(words[0]))


def _alone(run: Run, rung: str) -> list[Run]:
    return [replace(run, rungs=(rung,), trains=False, alone=index) for index in range(run.devices)]


def _outcomes(pool: ProcessPoolExecutor, runs: Sequence[Run], folder: Path) -> dict[Run, Outcome]:
    folder.mkdir(parents=True, exist_ok=True)
    found = pool.map(partial(outcome_of, folder), runs)
    outcomes = {run: _shown(run, outcome) for run, outcome in zip(runs, found, strict=True)}
    commit = source.commit()
    if stale := sum(each.commit != commit for each in outcomes.values()):
        console.print(f"{stale} of {len(outcomes)} outcomes are from other commits; delete their files to repeat them")
    return outcomes


def _parser() -> ArgumentParser:
    parser = options(__doc__, quick="the shortest training, no limits")
    parser.add_argument("--data", type=Path, nargs="+", required=True, metavar="FOLDER", help="sets of pictures")
    parser.add_argument("--rung", nargs="+", default=["W4A4@96"], help="what the devices want, in turn (W4A4@96)")
    parser.add_argument("--metered", type=int, default=0, metavar="N", help="devices on a metered link (0)")
    parser.add_argument("--case", choices=CASES, default=CASES[0], help="how the pictures are divided (even)")
    parser.add_argument("--by-site", nargs="*", choices=TRIALS, metavar="TRIAL", help="test each site (all trials)")
    parser.add_argument("--seeds", type=int, default=1, metavar="N", help="fleets for each set (1)")
    parser.add_argument("--devices", type=int, default=3, metavar="N", help="devices in a fleet (3)")
    parser.add_argument("--per-class", type=int, nargs="+", default=[0], metavar="N", help="pictures to train on (all)")
    parser.add_argument("--split", choices=("test", "val"), default="test", help="pictures to test on (test)")
    parser.add_argument("--network", choices=PRETRAINED, default=DEFAULT_NETWORK.name, help="the pretrained network")
    parser.add_argument("--start", type=Path, metavar="NAME", help="other weights for the fleets")
    parser.add_argument("--pixels", type=int, default=0, metavar="N", help="another input size for the top rung")
    parser.add_argument("--job", type=_setting, nargs="+", default=[], metavar="KEY=VALUE", help="settings of the job")
    parser.add_argument("--against", nargs="+", metavar="BASELINE", help="other settings as KEY=VALUE, or a record")
    parser.add_argument("--untrained", action="store_true", help="skip fine-tuning")
    parser.add_argument("--alone", action="store_true", help="also run each device as a fleet of one")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep each outcome here, and reuse those found")
    parser.add_argument("--central", action="store_true", help="also fine-tune centrally, with the fleet's samples")
    parser.add_argument("--rates", type=float, nargs="+", default=RATES, help="for that; the best on val is used")
    parser.add_argument("--making", action="store_true", help="also measure what making the first rung costs")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw accuracy against pictures, as SVG")
    parser.add_argument("--workers", type=int, default=usable_cores(), metavar="N", help="processes (one a core)")
    return parser


def _setting(text: str) -> tuple[str, Any]:
    key, _, value = text.partition("=")
    with suppress(ValueError):
        return key, json.loads(value)
    return key, value


def _shown(run: Run, outcome: Outcome) -> Outcome:
    title = [run.data.name, f"seed {run.seed}", *(f"{key}={value}" for key, value in run.job.items())]
    if run.alone is not None:
        title.append(f"device {run.alone} alone")
    parts = []
    for rung, after in outcome.after.items():
        scores = (outcome.before[rung], after) if run.trains else (after,)
        parts.append(
            f"{rung} " + " to ".join(f"{each.accuracy:.1f} % ({each.unknown:.1f} % unknown)" for each in scores)
        )
    if run.trains:
        parts.append(f"{outcome.passes:,} samples in {outcome.cpu_s:.0f} s")
    console.print(shown(f"{', '.join(title)}: {'; '.join(parts + outcome.notes)}"))
    return outcome


def _central(pool: ProcessPoolExecutor, outcomes: Mapping[Run, Outcome], arguments: Namespace) -> dict[Run, Central]:
    """Fine-tune at each rate, and return the results of the one rate that is best on all validation pictures."""
    from bench.learning_central import fine_tune  # noqa: PLC0415 (PyTorch takes seconds to import)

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


def _fleet_figures(runs: Sequence[Run], outcomes: Mapping[Run, Outcome], arguments: Namespace) -> Iterator[Figure]:
    for per_class in dict.fromkeys(run.per_class for run in runs):
        some = {run: outcomes[run] for run in runs if run.per_class == per_class}
        yield from learning_figures.of_fleets(_prefix(per_class), some, arguments.rung)
        for rung in arguments.rung if arguments.alone else ():
            alone = {each: outcomes[each].before[rung].accuracy for run in some for each in _alone(run, rung)}
            together = {run: each.before[rung].accuracy for run, each in some.items()}
            yield from learning_figures.of_devices_alone(_prefix(per_class) + rung, alone, together)


def _prefix(per_class: int) -> str:
    return f"{per_class}." if per_class else ""


def _central_figures(prefix: str, results: Mapping[Run, Central], split: str) -> Iterator[Figure]:
    if results:
        right = {run: each.right[split] for run, each in results.items()}
        yield mean(f"{prefix}central", right, "%", "accuracy after central fine-tuning at fp32")
        yield mean(
            f"{prefix}central.time", {run: each.cpu_s for run, each in results.items()}, "s", "of processor time"
        )


def _curves(
    outcomes: Mapping[Run, Outcome], central: Mapping[Run, Central], rungs: Sequence[str], split: str
) -> Curves:
    points = defaultdict[str, defaultdict[int, list[float]]](lambda: defaultdict(list))
    for run, outcome in outcomes.items():
        if run in central:
            points["central fine-tuning, fp32"][run.per_class].append(central[run].right[split])
        for rung in rungs:
            points[f"fleet, {rung}, fine-tuned"][run.per_class].append(outcome.after[rung].accuracy)
            points[f"fleet, {rung}, classifier only"][run.per_class].append(outcome.before[rung].accuracy)
    return {name: {count: fmean(values) for count, values in curve.items()} for name, curve in points.items()}


def _plot(file: Path, curves: Curves) -> None:
    figure, axes = plots.page("pictures per class", "accuracy (%)")
    axes.set_xscale("log")
    for (name, curve), colour in zip(curves.items(), plots.COLOURS, strict=False):
        axes.plot(list(curve), list(curve.values()), "o-", color=colour, label=name)
        axes.set_xticks(list(curve), list(map(str, curve)))
    axes.minorticks_off()
    axes.legend(frameon=False)
    file.write_text(plots.svg(figure), encoding="utf-8")
