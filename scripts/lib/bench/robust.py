"""Accuracy of a fleet in which some devices attack, by merge rule, and the cost of each rule compared with the mean.

    scripts/bench/robust                                            about an hour on one core
    scripts/bench/robust --quick                                    digits, two rounds: does everything work?
    scripts/bench/robust --json docs/results/bench/robust.json --plot docs/results/bench/robust.svg

Ten devices learn Fashion-MNIST in the simulation (the product's trainer, codec, checks and merge); one, two or three of
them attack in every round, as `simulation/attack.py` says, and in calibrations too. Accuracy is that of the final
calibrated model on the 10,000 test pictures; rows with a limit are means of three seeds, the others one run. Runs
resume after an interruption.

Time and memory are those of one thread that merges updates of a ResNet18, encoded by the default recipe, in a separate
process; memory is the growth of the peak resident set, read from /proc (Linux).
"""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np
from evidence import Figure, Table, at_most, averaged, figure_table, measured
from reproduce.plots import Series, curves_beside
from virtual.agent import invented_tensors

from bench.harness import finish, limited, options
from bench.merge_round import PRECISION, cost
from bitfleet.aggregator.merge.rules import MEAN
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.codec.recipe import DEFAULT_RECIPE
from bitfleet.protocol.model.precision import Precision
from bitfleet.provisioning.source import in_checkout
from bitfleet.simulation.runner import forget, run
from bitfleet.simulation.setup import Outcome, Setup

FOLDER: Final = in_checkout("simulations")
RULES: Final = (MEAN, "clip:median", "median", "trimmed:0.3", "krum:0.3", "multi-krum:0.3")
WATCHED: Final = ("trimmed:0.3", "multi-krum:0.3")
"""At least one of these rules must withstand sign flips by 30 % of the devices."""
ATTACKS: Final = ("sign-flip:4", "scale:10", "label-flip", "gaussian:1")
REJECTED: Final = "nan"
"""These updates are rejected on arrival, whatever the rule."""
SHARES: Final = (0.1, 0.2, 0.3)
WORST: Final = f"sign-flip:4:{SHARES[-1]:g}"
SEEDS: Final = (0, 1, 2)
MAX_LOST: Final = at_most(2)
"""In percentage points."""
COLLAPSED: Final = at_most(20)
"""In percent: twice the accuracy of guessing."""
FEW = 20
MANY = 200
MAX_MEMORY: Final = at_most(1.1)
MAX_KRUM_MEMORY: Final = at_most(1.25)
FULL: Final = Setup(
    "cnn4:width=0.25,input=1x28x28,classes=10",
    method="fp32",
    pictures=3000,
    rounds=10,
    last=1,
    learning_rate=0.2,
)
QUICK: Final = replace(
    FULL, network="cnn4:width=0.25,input=1x8x8,classes=10", data="digits", pictures=600, rounds=2, learning_rate=0.1
)
LARGE: Final = "resnet18:width=0.5,stem=3x3,input=3x32x32,classes=10"
SMALL: Final = "resnet18:width=0.125,stem=3x3,input=3x32x32,classes=10"


Results = Mapping[tuple[str, str], Sequence[float]]
"""Each seed's accuracy in percent, by attack (with its share; empty for none) and rule."""


def main() -> None:
    parser = options(__doc__, quick="digits, two rounds, a small network; no limits")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="write accuracy over attackers here, as SVG")
    parser.add_argument("--fresh", action="store_true", help="discard the runs stored in simulations/")
    parser.add_argument("--worst", action="store_true", help="only the attack that has limits, a sixth of the runs")
    arguments = parser.parse_args()
    setups = (
        planned(QUICK, SEEDS[:1], every=False) if arguments.quick else planned(FULL, SEEDS, every=not arguments.worst)
    )
    if arguments.fresh:
        forget(setups, FOLDER)
    results = accuracies(run(setups, FOLDER, 1, "cpu", show=True))
    costs = limited(_costs(SMALL, MANY // 4) if arguments.quick else _costs(LARGE, MANY), arguments)
    if arguments.plot is not None:
        arguments.plot.write_text(plot(results))
    cells = {(attack or "none", rule): f"{fmean(percents):.1f}" for (attack, rule), percents in results.items()}
    tables = Table.grid("accuracy, %", "attack", cells), figure_table(costs, notes=True)
    finish(arguments, [*limited(_figures(results), arguments), *costs], ("numpy", "torch"), *tables)


# --- accuracy ---


def planned(base: Setup, seeds: Sequence[int], *, every: bool) -> list[Setup]:
    """List the runs that have a limit, followed by all others if `every` is set."""
    several = [("", MEAN), (WORST, MEAN), *((WORST, rule) for rule in WATCHED)]
    runs = [(attack, rule, seed) for attack, rule in several for seed in seeds]
    if every:
        runs += [("", rule, 0) for rule in RULES]
        kinds = itertools.product(ATTACKS, SHARES[::-1], RULES)
        runs += [(f"{attack}:{share:g}", rule, 0) for attack, share, rule in kinds]
    runs += [(f"{REJECTED}:{SHARES[-1]:g}", MEAN, 0)]
    return [replace(base, attack=attack, merge=rule, seed=seed) for attack, rule, seed in dict.fromkeys(runs)]


def accuracies(outcomes: Sequence[Outcome]) -> dict[tuple[str, str], list[float]]:
    found: dict[tuple[str, str], list[float]] = {}
    for outcome in outcomes:
        setup = outcome.setup
        found.setdefault((setup.attack, setup.merge), []).append(100 * outcome.mean("fp32"))
    return found


def _figures(results: Results) -> Iterator[Figure]:
    clean = results["", MEAN]
    note = f"of the test, ten devices; the plain mean without attackers {fmean(clean):.2f}"
    for (attack, rule), percents in results.items():
        bound = COLLAPSED if (attack, rule) == (WORST, MEAN) else None
        yield averaged(f"{rule}.{attack or 'clean'}.accuracy", percents, "percent", bound, note)
    lost = {rule: [was - now for was, now in zip(clean, results[WORST, rule], strict=True)] for rule in WATCHED}
    best = min(lost, key=lambda rule: fmean(lost[rule]))
    note = f"behind the plain mean without attackers, at {WORST}, seed by seed; the limit is for the better of the two"
    for rule, points in lost.items():
        bound = MAX_LOST if rule == best else None
        yield averaged(f"{rule}.{WORST}.lost", points, "points", bound, note)


def plot(results: Results) -> str:
    """Plot accuracy against the share of attackers, with a panel for each attack and a line for each rule."""
    ticks = ("0", *(f"{share:.0%}" for share in SHARES))
    sides = {}
    for attack in ATTACKS:
        conditions = ("", *(f"{attack}:{share:g}" for share in SHARES))
        sides[attack] = [
            Series(
                rule,
                {tick: results.get((one, rule), []) for tick, one in zip(ticks, conditions, strict=True)},
                dashed=rule == MEAN,
            )
            for rule in RULES
        ]
    return curves_beside(sides, ticks, "devices that attack", "accuracy, %")


# --- time and memory ---


def _costs(architecture: str, many: int) -> Iterator[Figure]:
    network = networks.parse(architecture)
    rng = np.random.default_rng(0)
    header = Header(network.spec, DEFAULT_RECIPE, PRECISION, Content.DELTA, 500)
    payloads = [encode(header, invented_tensors(network, [Precision.parse(PRECISION)], rng), rng) for _ in range(8)]
    costs = {(rule, count): cost(architecture, rule, count, payloads) for rule in RULES for count in (FEW, many)}
    plain = costs[MEAN, many]
    for rule in RULES:
        least = costs[rule, FEW]
        most = costs[rule, many]
        note = (
            f"{many} updates {most.peak_mb:.0f} MB, {FEW} updates {least.peak_mb:.0f} MB, the plain mean"
            f" {plain.peak_mb:.0f} MB; {most.spool_mb:.0f} MB on disk meanwhile"
        )
        bound = MAX_KRUM_MEMORY if "krum" in rule else MAX_MEMORY
        yield measured(f"{rule}.memory", most.peak_mb / least.peak_mb, "ratio", bound, note)
        note = f"CPU time of {many} updates, one thread; the plain mean {plain.cpu_s:.2f} s"
        yield measured(f"{rule}.merge", most.cpu_s, "s", note=note)
