"""What a large picture folder costs a device: following its changes, and rejecting a label file that does not fit it.

    scripts/bench/folders                                          21,000 pictures, about three minutes
    scripts/bench/folders --quick                                  900 pictures and small label files, a minute
    scripts/bench/folders --json docs/results/bench/folders.json

A real agent with a budget gets another picture every five seconds. Its aggregator gives it no work, so that its
processor time is that of watching the folder and reporting. After each picture, the benchmark lists the folder once
with `os.scandir` and `stat`, which is the least that any scan must do. A picture counts as noticed when the aggregator
shows the new count.

Each label file names only pictures that are missing, and is read in a new process.
"""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final

import psutil
from evidence import Figure, at_most, measured

from bench.harness import finish, in_new_process, limited, options, progress, resident_peak_mb, scratch, timed, wait
from bench.sizes import CLASSES, write_small_pictures
from bitfleet.datasets import DataError
from bitfleet.datasets.load import open_source
from bitfleet.simulation.local.processes import ProcessFleet, cpu_s

NETWORK: Final = "resnet18:width=0.25,stem=3x3,input=1x32x32,classes=10"
DEVICE: Final = "watcher"
EVERY_S: Final = 5
ARRIVALS: Final = 8
SETTLE_S: Final = 15
LINES: Final = {"list": ("train.txt", "{name} {label}\n"), "table": ("train.csv", "{name},{label}\n")}
"""The name of each kind of label file, and the form of its lines."""


@dataclass(frozen=True)
class Arrival:
    """One new picture: the time until it was noticed, and the processor time of the agent and of a bare scan."""

    noticed_s: float
    agent_cpu_s: float
    scan_cpu_s: float


def main() -> None:
    arguments = options(__doc__, quick="900 pictures and label files of 1 MB, no limits").parse_args()
    count, file_bytes = (900, 1_000_000) if arguments.quick else (21_000, 20_000_000)
    figures = [*_arrival_figures(_measure_arrivals(count), count), *_rejection_figures(file_bytes)]
    finish(arguments, limited(figures, arguments), ("numpy", "pillow", "inotify-simple"))


def _measure_arrivals(count: int) -> list[Arrival]:
    folder = write_small_pictures(scratch() / "pictures", count)
    with ProcessFleet(scratch(), {"architecture": NETWORK, "min_devices": 2}) as fleet:  # it waits for a second device
        fleet.start_agent(DEVICE, data=str(folder), budget=3000)
        fleet.until(lambda: _reported_count(fleet) == count, "the agent has counted its pictures")
        wait(SETTLE_S, "letting it settle")
        return [_add_picture(fleet, folder, count + added) for added in progress(range(1, ARRIVALS + 1), "adding")]


def _add_picture(fleet: ProcessFleet, folder: Path, new_count: int) -> Arrival:
    agent = psutil.Process(fleet.agents[DEVICE].pid)
    picture = next(folder.glob("0/*.jpg"))
    before_cpu_s = cpu_s(agent)
    began_s = time.monotonic()
    picture.with_name(f"new-{new_count}.jpg").write_bytes(picture.read_bytes())
    fleet.until(lambda: _reported_count(fleet) == new_count, "the picture is noticed", every_s=0.02)
    noticed_s = time.monotonic() - began_s
    _, scan_cpu_s = timed(_bare_scan, folder)
    time.sleep(max(0.0, began_s + EVERY_S - time.monotonic()))
    return Arrival(noticed_s, cpu_s(agent) - before_cpu_s, scan_cpu_s)


def _reported_count(fleet: ProcessFleet) -> int:
    return sum(row["samples"] for row in fleet.api.get("/api/v1/devices"))


def _bare_scan(folder: Path) -> None:
    for label in range(CLASSES):
        with os.scandir(folder / str(label)) as entries:
            for entry in entries:
                entry.stat()


def _arrival_figures(arrivals: list[Arrival], count: int) -> Iterator[Figure]:
    note = f"{count:,} pictures, and {ARRIVALS} more in {ARRIVALS * EVERY_S} s"
    agent_s = sum(each.agent_cpu_s for each in arrivals)
    scans_s = sum(each.scan_cpu_s for each in arrivals)
    delays_s = [each.noticed_s for each in arrivals]
    yield measured("follow.cpu", agent_s, "s", at_most(0.5), note)
    yield measured("follow.over_bare_scans", agent_s / scans_s, "ratio", None, note)
    yield measured("follow.noticed", median(delays_s), "s", at_most(2), note, values=delays_s)


def _rejection_figures(file_bytes: int) -> Iterator[Figure]:
    for kind, (name, line) in LINES.items():
        folder = write_small_pictures(scratch() / kind, CLASSES)
        for picture in list(folder.glob("*/*.jpg")):
            picture.rename(folder / picture.name)
        lines = file_bytes // len(line.format(name="gone0000000.jpg", label=0))
        rows = (line.format(name=f"gone{number:07}.jpg", label=number % CLASSES) for number in range(lines))
        (folder / name).write_text("".join(rows))
        took_s, peak_mb = in_new_process(_measure_rejection, folder)
        note = f"{file_bytes / 1e6:.0f} MB, {lines:,} lines"
        yield measured(f"{kind}.cpu", took_s, "s", at_most(10), note)
        yield measured(f"{kind}.memory", peak_mb, "MB", at_most(1000), note)


def _measure_rejection(folder: Path) -> tuple[float, float]:
    """Return the processor time until the folder is rejected, and the peak memory."""
    _, took_s = timed(_require_rejection, folder)
    return took_s, resident_peak_mb()


def _require_rejection(folder: Path) -> None:
    with suppress(DataError):
        open_source(folder)
        raise SystemExit(f"{folder} was accepted, although its label file names no picture there")
