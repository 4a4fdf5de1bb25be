"""Measure the accuracy of a fleet's exported files before and after training.

    scripts/bench/sets SETS                                        build the pictures, once
    scripts/bench/learning --data SETS/{meters,waste} --seeds 3    about two minutes a set and seed
    scripts/bench/learning --data SETS/waste --split val --job optimizer=fedavgm:0.5 --against optimizer=fedavg
    scripts/bench/learning --data SETS/{meters,pcb} --case sites --alone --untrained --keep RUNS
    scripts/bench/learning --data SETS/{traffic,wheels,office} --by-site --rung W8A8 --alone --untrained --seeds 3
    scripts/bench/learning --data SETS/{wheels,office} --unequal --seeds 4
    scripts/bench/learning --data SETS/{traffic,wheels,office} --confidence --rung W4A4@48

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
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final

import evidence
from evidence import Figure

from bench import (
    learning_confidence,
    learning_figures,
    learning_making,
    learning_runs,
    learning_sites,
    learning_unequal,
)
from bench.harness import console, finish, limited, options, scratch
from bench.learning_fleet import outcome_of
from bench.learning_pictures import CASES, has_sites
from bench.learning_runs import Outcome, Run, start_of
from bench.learning_site_trials import TRIALS
from bitfleet.common.terminal import shown
from bitfleet.datasets import DataError
from bitfleet.edge.system.cores import usable_cores
from bitfleet.protocol.networks import DEFAULT_NETWORK, PRETRAINED
from bitfleet.provisioning import source

NOT_BY_SITE: Final = (
    "metered",
    "case",
    "devices",
    "per_class",
    "split",
    "against",
    "making",
    "workers",
    "test_folders",
)
"""The options that --by-site has no use for."""


def main() -> None:
    parser = _parser()
    arguments = parser.parse_args()
    if arguments.network != DEFAULT_NETWORK.name and (arguments.start or arguments.pixels):
        parser.error("--network cannot be combined with --start or --pixels")
    if arguments.plot and arguments.by_site is None:
        parser.error("--plot needs --by-site")
    arguments.start = arguments.start or start_of(PRETRAINED[arguments.network])
    runs = _runs(arguments)
    if arguments.by_site is not None or arguments.unequal or arguments.confidence:
        _by_site(parser, arguments, runs)
    baseline_runs, baseline = _baseline(parser, arguments.against, runs)
    wanted = [*runs, *baseline_runs]
    if arguments.alone:
        wanted += [each for run in wanted for rung in run.rungs for each in _alone(run, rung)]
    with ProcessPoolExecutor(arguments.workers, get_context("spawn")) as pool:
        outcomes = _outcomes(pool, wanted, arguments.keep or scratch())
    figures = list(_fleet_figures(runs, outcomes, arguments))
    baseline += _fleet_figures(baseline_runs, outcomes, arguments)
    changes = list(learning_figures.against(figures, baseline))
    if baseline and not changes:
        console.print("the baseline has none of these sets at these rungs")
    figures += changes
    if arguments.making:
        figures += learning_making.figures(arguments.rung[0], arguments.start)
    details = [learning_runs.as_json(run, outcome) for run, outcome in outcomes.items()]
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime", "torch"), runs=details)


def _by_site(parser: ArgumentParser, arguments: Namespace, runs: Sequence[Run]) -> None:
    """Measure, and exit. In trials, seeds only draw the labels, so each set has one run."""
    for name in NOT_BY_SITE:
        if getattr(arguments, name) != parser.get_default(name):
            parser.error(f"--by-site cannot be combined with --{name.replace('_', '-')}")
    if len(arguments.rung) > 1:
        parser.error("--by-site takes one --rung")
    try:
        if arguments.unequal:
            learning_unequal.main(arguments, runs)
        elif arguments.confidence:
            learning_confidence.main(arguments, [run for run in runs if not run.seed])
        else:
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
            test_folders=arguments.test_folders,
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
    parser.add_argument("--unequal", action="store_true", help="by site, compare equal devices with unequal ones")
    parser.add_argument("--confidence", action="store_true", help="by site, check the warning that needs no labels")
    parser.add_argument("--test-folders", action="store_true", help="give the devices half of the test pictures")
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
    parser.add_argument("--making", action="store_true", help="also measure what making the first rung costs")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="with --by-site, draw accuracy against labels")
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
