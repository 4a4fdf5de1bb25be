"""Time every feature through the interface that users call, beside its floor and beside another checkout.

    scripts/bench/speed --data FOLDER                        about 20 minutes
    scripts/bench/speed --data FOLDER --against CHECKOUT     in turns with another checkout, which has its .venv
    scripts/bench/speed --data FOLDER --parts fleet          only one part of the features

FOLDER has class folders of photographs. The inputs are random crops of them. Times are processor seconds, with
children. A floor is a plain program of scripts/lib/bench/speed_floors.py. That of `learn` runs the network once for
each new picture, and neither quantizes nor validates, so it cannot be reached. Linux only.
"""

import os
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import zip_longest
from pathlib import Path
from statistics import median
from typing import Final

from evidence import NONE, Figure, Table, at_most, measured

from bench.checkouts import command_cpu_s, python_of
from bench.harness import finish, limited, options, progress, ratios, scratch
from bench.speed_features import ONLY_HERE, PARTS, Inputs, Program, Timing
from bitfleet.simulation.local.photo_fleet import found_in

REPEATS: Final = 3
"""The part `large` takes minutes, which evens out noise by itself, so it runs once."""
FLOORS: Final = Path(__file__).with_name("speed_floors.py")
MOST_SHARES: Final = {
    "learn --help": 0.15,
    "learn, one picture added to 600": 0.25,
    "learn, one picture added to 3,000": 0.25,
    "learn, 60 new pictures": 0.35,
    "learn --rung W4A4@64, empty cache": 0.4,
    "learn, 600 new pictures": 0.5,
    "learn, 3,000 new pictures": 0.5,
    "export": 0.5,
    "service backup": 0.5,
    "serve, first start": 0.5,
    "classify --heat-maps": 0.7,
    "status": 0.7,
}
"""The aims, as shares of the time of version 031208af."""

Samples = defaultdict[str, list[float]]


def main() -> None:
    parser = options(__doc__, quick="one run, no limits")
    parser.add_argument("--data", type=Path, required=True, metavar="FOLDER", help="class folders of photographs")
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="also measure this checkout")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="what to measure")
    arguments = parser.parse_args()
    inputs = Inputs(found_in(arguments.data))
    here = Program(Path(sys.executable), scratch() / "here", inputs)
    other = Program(python_of(arguments.against), scratch() / "other", inputs) if arguments.against else None
    own, floors, others = Samples(list), Samples(list), Samples(list)
    repeated = [] if arguments.quick else [part for part in arguments.parts if part != "large"]
    for part in progress(arguments.parts + repeated * (REPEATS - 1), "timing"):
        compared = PARTS[part](other) if other and part not in ONLY_HERE else ()
        for timing, other_timing in zip_longest(PARTS[part](here), compared):  # in turns, since the machine drifts
            own[timing.name].append(timing.cpu_s)
            floors[timing.name].append(_floor_s(timing))
            if other_timing:
                others[timing.name].append(other_timing.cpu_s)
    figures = limited(_figures(own, floors, others), arguments)
    finish(arguments, figures, ("numpy", "onnxruntime", "pillow", "sqlalchemy"), _table(list(own), figures))


def _floor_s(timing: Timing) -> float:
    if isinstance(timing.floor, float):
        return timing.floor
    return command_cpu_s([sys.executable, "-P", FLOORS, *timing.floor], os.environ, scratch())


def _figures(own: Samples, floors: Samples, others: Mapping[str, Sequence[float]]) -> Iterator[Figure]:
    for name, seconds in own.items():
        yield measured(f"{name}.cpu", median(seconds), "s", values=seconds)
        of_floor = ratios(seconds, floors[name])
        yield measured(f"{name}.floor", median(of_floor), "×", values=of_floor, digits=1)
        if name in others:
            shares = ratios(seconds, others[name])
            limit = at_most(MOST_SHARES[name]) if name in MOST_SHARES else None
            yield measured(f"{name}.share", median(shares), "×", limit, values=shares, digits=2)


def _table(names: Sequence[str], figures: Sequence[Figure]) -> Table:
    """The worst ratio comes first."""
    by_name = {figure.name: figure for figure in figures}
    rows = []
    for name in sorted(names, key=lambda name: -by_name[f"{name}.floor"].value):
        seconds = by_name[f"{name}.cpu"].value
        of_floor = by_name[f"{name}.floor"].value
        share = by_name.get(f"{name}.share")
        compared = (f"{share.value:.2f}", share.limit or "") if share else (NONE, "")
        rows.append((name, f"{seconds:.3g}", f"{of_floor:.1f}", *compared))
    return Table("Processor time", ("feature", "s", "× floor", "× other", "aim"), rows)
