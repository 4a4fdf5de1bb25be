"""What private rounds cost in accuracy, and what they hide (docs/research/differential-privacy.md).

    scripts/reproduce/privacy                            everything: hours on two cores, because of the 1,000 devices
    scripts/reproduce/privacy --part classifier          only the classifier: a few minutes
    scripts/reproduce/privacy --part network --devices 10,100 --seeds 0
    scripts/reproduce/privacy --part pictures            what an attack recovers of a picture

The report keeps the figures of the parts that are not run.
"""

import argparse
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Final

import evidence
from evidence import Figure, Table, at_least, measured

from bitfleet.simulation.runner import run
from bitfleet.simulation.setup import Setup
from reproduce import private_classifier, reconstruction
from reproduce.cli import FOLDER, RESULTS, numbers, some_of
from reproduce.study import PACKAGES, SEEDS

PARTS: Final = ("classifier", "network", "pictures")
DEVICES: Final = (10, 100, 1000)
BUDGETS: Final = (0.0, 8.0, 3.0, 1.0)
"""The total ε over all rounds; 0 means no limit."""
LOSS: Final = 2.0
"""Points that ε = 8 may cost the classifier with 100 devices."""
NETWORK: Final = Setup(
    network="cnn4:width=0.25,input=1x28x28,classes=10,norm=group",
    method="fp32",
    rounds=8,
    epochs=3,
    batch=16,
    learning_rate=0.1,
    decay=0.85,
    last=2,
    clip=2.0,
)
PICTURES: Final = 60
"""Pictures per device when the whole network is trained."""
TITLES: Final = {
    "classifier": "The classifier alone",
    "network": "A small whole network",
}


def main() -> int:
    """Run the selected parts. The exit status is 1 if a figure misses its limit."""
    given = _arguments()
    began_s = time.monotonic()
    found = [figure for part in given.part for figure in _MAKE[part](given)]
    path: Path = given.json
    stored = {figure.name: figure for figure in evidence.read(path)} | {figure.name: figure for figure in found}
    tables = [table for part in TITLES if (table := _table(part, stored)).rows]
    wall_s = time.monotonic() - began_s
    evidence.write(path, "reproduce/privacy", list(stored.values()), wall_s=wall_s, packages=PACKAGES)
    path.with_suffix(".md").write_text(_report(tables, stored))
    for table in tables:
        print(table.markdown())
    return 0 if all(figure.met is not False for figure in found) else 1


def _of_classifier(given: argparse.Namespace) -> Iterator[Figure]:
    seeds = given.seeds
    for devices in given.devices:
        percent = {
            budget: [100 * private_classifier.accuracy(devices, budget, seed) for seed in seeds]
            for budget in given.epsilon
        }
        for budget, values in percent.items():
            print(f"classifier, {devices} devices, ε = {budget or 'none'}: {fmean(values):.2f} %", file=sys.stderr)
            yield _accuracy("classifier", devices, budget, values)
        if devices == 100 and percent.keys() >= {0.0, 8.0}:
            costs = [with_ - without for with_, without in zip(percent[8.0], percent[0.0], strict=True)]
            yield measured("classifier.100.gap", fmean(costs), "points", at_least(-LOSS), "ε = 8 to none", values=costs)


def _of_network(given: argparse.Namespace) -> Iterator[Figure]:
    for devices in given.devices:
        for budget in given.epsilon:
            dealt = replace(NETWORK, devices=devices, sampled=devices, pictures=PICTURES * devices)
            limited = replace(dealt, private=budget, recipe="stosign") if budget else dealt
            setups = [replace(limited, seed=seed) for seed in given.seeds]
            outcomes = run(setups, given.folder, given.workers, "cpu", show=True)
            yield _accuracy("network", devices, budget, [100 * outcome.mean("fp32") for outcome in outcomes])


def _of_pictures(given: argparse.Namespace) -> Iterator[Figure]:
    errors = reconstruction.draw(given.json.with_suffix("") / "pictures.png")
    note = "mean squared error of what an attack recovers, pixels from 0 to 1"
    for name, value in zip(("update", "votes"), errors, strict=True):
        yield measured(f"pictures.{name}", value, "error", note=note, of=len(reconstruction.SHOWN))


_MAKE: Final = {"classifier": _of_classifier, "network": _of_network, "pictures": _of_pictures}


def _accuracy(part: str, devices: int, budget: float, values: list[float]) -> Figure:
    return measured(f"{part}.{devices}.{_label(budget)}", fmean(values), "%", values=values, digits=2)


def _label(budget: float) -> str:
    return f"{budget:g}" if budget else "none"


def _table(part: str, figures: dict[str, Figure]) -> Table:
    """A row for each number of devices, a column for each budget."""
    rows = []
    for devices in DEVICES:
        found = [figures.get(f"{part}.{devices}.{_label(budget)}") for budget in BUDGETS]
        if any(found):
            seeds = next(figure.of for figure in found if figure)
            rows.append([f"{devices:,}", *(f"{figure.value:.1f} %" if figure else "–" for figure in found), str(seeds)])
    return Table(TITLES[part], ["devices", "no limit", "ε = 8", "ε = 3", "ε = 1", "seeds"], rows, _NOTES[part])


_NOTES: Final = {
    "classifier": (
        f"Fashion-MNIST, {private_classifier.PICTURES} pictures per device, {private_classifier.ROUNDS} rounds, 650"
        " values, on features of a network that was trained on other pictures of five of the ten classes. Accuracy is"
        f" the mean of the last {private_classifier.LAST_ROUNDS} models on 10,000 pictures. No limit: plain averaging."
        " With 1,000 devices, ε = 8 and 3 have the same noise: with less, large values would be clipped."
    ),
    "network": (
        f"Fashion-MNIST, {PICTURES} pictures per device, {NETWORK.rounds} rounds, {NETWORK.network} from scratch, 6,534"
        f" values; mean of the last {NETWORK.last} models. With 1,000 devices a smaller ε costs no more: what is lost"
        " is the price of clipping and of one bit per value."
    ),
}


def _report(tables: list[Table], figures: dict[str, Figure]) -> str:
    parts = [_HEAD, *(table.markdown() for table in tables)]
    if "pictures.update" in figures:
        update, votes = (figures[f"pictures.{name}"].value for name in ("update", "votes"))
        parts.append(_PICTURES.format(update=update, votes=votes))
    return "\n".join(parts)


_HEAD: Final = """# Accuracy of private rounds

Accuracy for ε over all rounds, with δ = 1e-5 and all devices in every round, as `scripts/reproduce/privacy` printed it.
[Privacy](../research/differential-privacy.md) says what the figures mean.
"""
_PICTURES: Final = """## What an attack recovers of a picture

![Three pictures; what their updates give away; what their votes give away](privacy/pictures.png)

Left: the original picture. Middle: what the attack of Zhu, Liu and Han (arXiv 1906.08935) recovers from an update of
that paper's small network. Right: what it recovers from votes on the same update. The mean squared errors are
{update:g} and {votes:g}, with pixels from 0 to 1.
"""


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/reproduce/privacy",
        description="Accuracy of private rounds over ε and the number of devices, and what an attack recovers.",
    )
    parser.add_argument(
        "--part", type=partial(some_of, PARTS), default=PARTS, help=f"any of {','.join(PARTS)} (default all)"
    )
    parser.add_argument(
        "--devices", type=numbers, default=DEVICES, help="comma-separated numbers (default 10,100,1000)"
    )
    parser.add_argument("--epsilon", type=_budgets, default=BUDGETS, help="0 for no limit (default 0,8,3,1)")
    parser.add_argument("--seeds", type=numbers, default=SEEDS, help="comma-separated numbers (default 0,1,2)")
    parser.add_argument("--json", type=Path, default=RESULTS / "privacy.json", help="output; the report goes beside it")
    parser.add_argument("--folder", type=Path, default=FOLDER, help="folder for checkpoints")
    parser.add_argument("--workers", type=int, default=1, help="processes for the whole network (default 1)")
    return parser.parse_args()


def _budgets(text: str) -> list[float]:
    return [float(budget) for budget in some_of([f"{budget:g}" for budget in BUDGETS], text)]
