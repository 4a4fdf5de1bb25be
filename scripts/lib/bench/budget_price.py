"""Checks that a fleet plans with the price that a device's account books, beside a load that comes and goes.

Three identical agents join with ResNet18 and time it. On one of them, a program then classifies two 720p JPEG files a
second, which are larger than its labelled pictures. That device gets the smallest budget that the aggregator advises.
Its spending is the kernel's count for the agent and the program, against the budget's rate without any burst. At the
end, the files are replaced by small ones.
"""

import sys
import time
from collections.abc import Iterator, Sequence
from itertools import groupby
from math import ceil
from pathlib import Path
from typing import Final

from evidence import Figure, at_least, at_most, measured
from PIL import Image

from bench.budget_account import in_turn, some_pictures, write_digits
from bench.budget_kept import TICK_S, Device, Reading
from bench.harness import console, scratch
from bitfleet.edge.system.account import Account
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.costs.picture_price import BOOKED
from bitfleet.simulation.local.photo_fleet import Json, PhotoFleet, found_in, need_of
from bitfleet.simulation.local.processes import Child

NAMES: Final = ("door", "attic", "yard")
JOB: Final = {"medium": "ethernet", "training_share": 0.0, "flips": "none", "gather_s": 5.0}
PICTURES_PER_S: Final = 2
WINDOW_S: Final = 600
LABELLED: Final = 60
FILES: Final = 8
LARGE: Final = (1280, 720)
SMALL: Final = (160, 90)
MAX_ERROR: Final = 0.15
PROGRAM: Final = """
import itertools, pathlib, sys, time, bitfleet
model = bitfleet.device(sys.argv[1])
for file in itertools.cycle(list(pathlib.Path(sys.argv[2]).iterdir())):
    model.classify(file)
    time.sleep(-time.monotonic() % (1 / float(sys.argv[3])))
"""
LOAD: Final = """
import random, time, numpy
values = numpy.ones(1 << 22)
random.seed(0)
while True:
    end_s = time.monotonic() + random.uniform(10, 50)
    while time.monotonic() < end_s:
        numpy.sqrt(values, out=values)
    time.sleep(random.uniform(10, 50))
"""


def figures(*, quick: bool, data: Path | None = None) -> Iterator[Figure]:
    """`data` has the class folders `train` and `test`; by default, handwritten digits."""
    data = data or write_digits(scratch() / "digits")
    labelled = some_pictures(found_in(data / "train"), LABELLED, first=0)
    unseen = [file for _, file in in_turn(found_in(data / "test"))[:FILES]]
    frames = scratch() / "frames"
    _write_frames(frames, unseen, LARGE)
    with console.status("") as status, PhotoFleet(scratch() / "price", status.update, JOB) as fleet:
        start_program(fleet, "load", LOAD)
        inferences = round(PICTURES_PER_S * DAY_S)
        agents = [fleet.join(name, labelled, meter="none", threads=1, inferences_per_day=inferences) for name in NAMES]
        yield _agreement(fleet)
        device = Device(NAMES[0], fleet, 0.0, agents[:1])
        device.processes.append(start_program(fleet, "program", PROGRAM, device.state, frames, PICTURES_PER_S))
        fleet.wait(lambda: BOOKED in _birth(fleet, device.name)["codecs"], "the account sets the price")
        yield from _on_smallest_budget(device, WINDOW_S / 10 if quick else WINDOW_S)
        _write_frames(frames, unseen, SMALL)
        yield _time_to_move_up(device)


def _write_frames(folder: Path, pictures: Sequence[Path], size: tuple[int, int]) -> None:
    """Tile the pictures, since enlarged ones would lack the detail that makes decoding slow."""
    folder.mkdir(exist_ok=True)
    for number, file in enumerate(pictures):
        frame = Image.new("RGB", size)
        with Image.open(file) as tile:
            for left in range(0, frame.width, tile.width):
                for top in range(0, frame.height, tile.height):
                    frame.paste(tile, (left, top))
        frame.save(folder / "new.jpg", quality=90)
        (folder / "new.jpg").replace(folder / f"{number}.jpg")


def start_program(fleet: PhotoFleet, name: str, code: str, *arguments: object) -> Child:
    command = sys.executable, "-c", code, *map(str, arguments)
    return fleet.children.add(Child(name, command, fleet.folder / "logs" / f"{name}.log", {}))


def _described(fleet: PhotoFleet, name: str) -> Json:
    return dict(fleet.api.get(f"/api/v1/devices/{name}"))


def _birth(fleet: PhotoFleet, name: str) -> Json:
    return dict(_described(fleet, name)["birth"])


def _agreement(fleet: PhotoFleet) -> Figure:
    fleet.wait(lambda: all(fleet.api.is_online(name) and _birth(fleet, name).get("costs") for name in NAMES), "timings")
    timed_mj = [_birth(fleet, name)["costs"][0]["energy_mj"] for name in NAMES]
    note = ", ".join(f"{energy_mj:.1f}" for energy_mj in timed_mj) + " mJ, modelled"
    return measured("price.agents", max(timed_mj) / min(timed_mj) - 1, "of the lowest", at_most(MAX_ERROR), note)


def _on_smallest_budget(device: Device, window_s: float) -> Iterator[Figure]:
    account = Account(device.state)
    budget_j = ceil(_described(device.fleet, device.name)["decision"]["smallest_j_per_day"])
    readings = [device.read()]
    device.set_budget(budget_j)
    totals = []
    while readings[-1].at_s < readings[0].at_s + window_s:
        time.sleep(TICK_S)
        readings.append(device.read())
        totals.append(account.totals())
    described = _described(device.fleet, device.name)
    planned_mj = need_of(described).energy_mj + described["birth"]["frame_mj"]
    late = totals[-1].since(totals[len(totals) // 2])
    booked = late if late.pictures else totals[-1]  # in a short window, the program may not have saved
    booked_mj = booked.answers_mj / booked.pictures
    spent = _share_spent(readings, budget_j)
    spent_late = _share_spent(readings[len(readings) // 2 :], budget_j)
    rungs = [rung for rung, _ in groupby(reading.rung for reading in readings)]
    yield measured("price.planned", planned_mj, "mJ", note=f"the network takes {need_of(described).energy_mj:.1f}")
    yield measured("price.booked", booked_mj, "mJ", note="modelled, in the second half")
    yield measured("price.error", abs(planned_mj / booked_mj - 1), "of the booked", at_most(MAX_ERROR))
    yield measured("price.budget", budget_j, "J a day")
    yield measured("price.spent", spent, "of the budget", at_most(1), "with making its rung, and the wait for that")
    yield measured("price.late", spent_late, "of the budget", at_least(0.6), "in the second half")
    yield measured("price.changes", len(rungs) - 1, "of rung", at_most(2), ", ".join(rungs))


def _share_spent(readings: Sequence[Reading], j_per_day: float) -> float:
    days = (readings[-1].at_s - readings[0].at_s) / DAY_S
    return (readings[-1].kernel_j - readings[0].kernel_j) / (days * j_per_day)


def _time_to_move_up(device: Device) -> Figure:
    from_top = [rung["precision"] for rung in device.fleet.api.get("/api/v1/ladder")["rungs"]]
    before = device.read()
    higher = from_top[: from_top.index(before.rung)] or from_top[:1]
    device.fleet.wait(lambda: device.read().rung in higher, "the device moves up")
    after = device.read()
    return measured("price.moved_up", after.at_s - before.at_s, "s", note=f"from {before.rung} to {after.rung}")
