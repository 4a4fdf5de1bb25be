"""Check which rungs devices get for their budgets, and measure the aggregator's memory while it makes them.

    scripts/bench/ladder --data FOLDER... --json docs/results/bench/ladder-budgets.json

Each FOLDER has `train` with a folder for each class, and gets an aggregator and three agents. The devices get 100, 60
and 30 % of the top rung's energy, and do not fine-tune.

    scripts/bench/ladder --part start --data FOLDER... --budgets J...    processor time until a lower rung runs
    scripts/bench/ladder --part tuning --data FOLDER...                  the same until a fine-tuned model, and writes

In these parts, each FOLDER is one device. Set BITFLEET_CACHE=off to measure with an empty cache. Writes count only if
the fleet's folder is on a disk.

    sudo scripts/bench/ladder --part memory --data FOLDER...             new pictures while a Zero 2 W fine-tunes

In this part, one device gets 300 pictures from all folders, and a control group limits its memory.
"""

import threading
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Final

import psutil
from evidence import Bound, Figure, at_most, measured

from bench import ladder_memory, ladder_start
from bench.harness import console, finish, limited, options, resident_peak_mb, scratch
from bitfleet.aggregator.planner.accuracy import Drop, Rating
from bitfleet.aggregator.planner.records import DeviceChoice
from bitfleet.aggregator.planner.rungs import options as allocation
from bitfleet.common.terminal import shown
from bitfleet.edge.system.board import processor
from bitfleet.protocol.costs.budget import predicted_waiting_j
from bitfleet.simulation.local.photo_fleet import Json, PhotoFleet, Photographs, found_in, need_of

PARTS: Final = ("budgets", "start", "tuning", "memory")
DEVICES: Final = ("a", "b", "c")
SHARES: Final = (1.0, 0.6, 0.3)
ROOM: Final = 1.001
"""Keeps rounding from putting the first device over a budget that equals its need."""
INFERENCES: Final = 86_400
WATCH_S: Final = 0.1
LIMITS: Final[Mapping[str, Bound]] = {
    "budgets.used": at_most(1),
    "budgets.best": Bound("==", 1),
    "aggregator.peak": Bound("<", 450),
    "aggregator.idle": Bound("<", 275),
}
KINDS: Final[Mapping[str, tuple[str, str]]] = {
    "used": ("fraction", "of its budget, on the device that is closest to it"),
    "best": ("fraction", "of devices on the most accurate rung that fits"),
    "peak": ("MB", "resident, until the rungs are made"),
    "together": ("MB", "the same, with the child process that quantizes"),
    "idle": ("MB", "resident, after the first version"),
}
WORST: Final = frozenset({"used", "peak", "together", "idle"})
"""These are reported as the largest value over the folders."""


@dataclass
class Results:
    """Values by name and folder."""

    values: dict[str, dict[str, float]] = field(default_factory=lambda: defaultdict(dict))

    def add(self, name: str, data: Path, value: float) -> None:
        self.values[name][data.name] = value
        console.print(shown(f"{data.name}: {name} {value:.4g}"))


def main() -> None:
    parser = options(__doc__, quick="no limits")
    parser.add_argument("--data", type=Path, nargs="+", required=True, metavar="FOLDER", help="pictures")
    parser.add_argument("--part", choices=PARTS, default="budgets", help="what to measure")
    parser.add_argument("--budgets", type=float, nargs="+", default=[], metavar="J", help="a day, for each folder")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the fleet's files here, except for budgets")
    arguments = parser.parse_args()
    sites = [each.resolve() for each in arguments.data]
    folder = (arguments.keep or scratch()).resolve()
    if arguments.part == "start":
        if len(arguments.budgets) != len(sites):
            parser.error(f"{len(arguments.budgets)} budgets: expected one for each of the {len(sites)} folders")
        figures = ladder_start.until_lower_rung(folder, dict(zip(sites, arguments.budgets, strict=True)))
    elif arguments.part == "tuning":
        figures = ladder_start.until_fine_tuned(folder, sites)
    elif arguments.part == "memory":
        figures = ladder_memory.during_fine_tuning(folder, sites)
    else:
        figures = _of_budgets(sites)
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime"))


def _of_budgets(sets: list[Path]) -> Iterator[Figure]:
    results = Results()
    for data in sets:
        with _fleet(data) as fleet:
            _budgets(fleet, data, results)
    return _figures(results)


def _budgets(fleet: PhotoFleet, data: Path, results: Results) -> None:
    with _watched(fleet.aggregator.pid) as together_mb:
        devices = fleet.settled()
        results.add("aggregator.idle", data, psutil.Process(fleet.aggregator.pid).memory_info().rss / 1e6)
        waiting_j = predicted_waiting_j(processor(), has_camera=False)
        for name, share in zip(DEVICES, SHARES, strict=True):
            fleet.set_budget(name, waiting_j + ROOM * share * need_of(devices[name]).j_per_day)
        placed = fleet.settled().values()
    console.print(shown(f"{data.name}: devices run {', '.join(each['precision'] for each in placed)}"))
    results.add("budgets.used", data, max(need_of(each).j_per_day / each["limit_j_per_day"] for each in placed))
    results.add("budgets.best", data, fmean(_is_on_best(each, fleet.api.get("/api/v1/ladder")) for each in placed))
    results.add("aggregator.peak", data, resident_peak_mb(fleet.aggregator.pid))
    results.add("aggregator.together", data, max(together_mb))


def _is_on_best(device: Json, ladder: Json) -> bool:
    """Whether no higher rung that fits is as accurate as the device's own, and no lower one is better beyond chance."""
    most_j = max(need_of(device).j_per_day, (1 - allocation.ROOM) * device["decision"]["limits"]["budget"])
    fits = {each.precision for each in DeviceChoice.view(device["decision"]).needs if each.j_per_day <= most_j}
    rungs = [each for each in ladder["rungs"] if each["precision"] in fits]
    rated = {each["precision"]: Rating(0, "", each["accuracy"], each["pictures"]) for each in rungs}
    if (own := rated.get(device["precision"])) is None:
        return False
    higher = list(rated.values())[: list(rated).index(device["precision"])]
    is_passed_over = any(each.accuracy >= own.accuracy for each in higher)
    return not is_passed_over and not any(Drop(each, own).exceeds(0) for each in list(rated.values())[len(higher) :])


@contextmanager
def _fleet(data: Path) -> Iterator[PhotoFleet]:
    job: Json = {"training_share": 0.0, "min_devices": len(DEVICES), "gather_s": 0}
    photographs = found_in(data / "train")
    folder = scratch() / data.name
    with (
        console.status("") as status,
        PhotoFleet(folder, lambda doing: status.update(shown(f"{data.name}: {doing}")), job) as fleet,
    ):
        for index, name in enumerate(DEVICES):
            own: Photographs = {label: files[index :: len(DEVICES)] for label, files in photographs.items()}
            fleet.join(name, own, inferences_per_day=INFERENCES)
        yield fleet


@contextmanager
def _watched(pid: int) -> Iterator[list[float]]:
    """Sample the resident MB of a process and its Python children."""
    process = psutil.Process(pid)
    done = threading.Event()
    found_mb = list[float]()

    def watch() -> None:
        while not done.wait(WATCH_S):
            with suppress(psutil.Error):
                own = [each for each in process.children() if "multiprocessing" in " ".join(each.cmdline())]
                found_mb.append(sum(each.memory_info().rss for each in (process, *own)) / 1e6)

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield found_mb
    finally:
        done.set()
        thread.join()


def _figures(results: Results) -> Iterator[Figure]:
    for name, by_folder in results.values.items():
        kind = name.partition(".")[2]
        values = list(by_folder.values())
        unit, note = KINDS[kind]
        note += "; " + ", ".join(f"{folder} {value:.4g}" for folder, value in by_folder.items())
        value = max(values) if kind in WORST else fmean(values)
        yield measured(name, value, unit, LIMITS.get(name), note, values=values, digits=2)
