"""Checks that three real devices fine-tune together, on budgets that lead to 8, 4 and 1 bits with a third to spare.

To save time, the rungs have fewer pixels than the default ones, and each is fine-tuned once, on half the usual samples.
The devices do not run their inferences, so the planned energy of those is added to what they have used.
Each site is tested with the common file of its rung, also in a fleet on mains power.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from bitfleet.demo.ladder_fleet import reading_j, resized_network
from bitfleet.local.photo_fleet import TRAINING_S, Json, PhotoFleet, Photographs, found_in
from bitfleet.machine.evidence import Figure, at_least, at_most, measured
from bitfleet.model import load

from aggregator.storage.records import DeviceChoice
from bench.budget_account import write_digits
from bench.budget_poor import is_fine_tuned
from bench.budget_rungs import NAMES, QUICK, idle_agent_j, pictures_by_device, runs_its_rung, set_budget
from bench.harness import console, scratch
from edge.training.process import _NORMAL_PRIORITY
from protocol.costs.budget import BURST_S, DAY_S

TOP_PIXELS: Final = 160
RUNGS: Final = dict(zip(NAMES, ("W8A8", "W4A4@112", "W1A4@64"), strict=True))
INFERENCES: Final = 864_000
SPARE: Final = 1 / 3
JOB: Final = {
    "precisions": list(RUNGS.values()),
    "training_passes": 1440,
    "passes_per_picture": 0,
    "training_share": 0.0,  # until the budgets are set
    "turns": "none",
    "gather_s": 5.0,
}


def figures(*, quick: bool, sites: Sequence[Path] | None = None, on_mains: bool = False) -> Iterator[Figure]:
    pictures: Mapping[str, Photographs]
    if sites:
        pictures = {name: found_in(site / "train") for name, site in zip(NAMES, sites, strict=True)}
    else:
        pictures = pictures_by_device(None)
        sites = [write_digits(scratch() / "digits")] * len(NAMES)
    settings = {"start": str(resized_network(scratch() / "network", TOP_PIXELS)), "page": False}
    job = JOB | QUICK if quick else JOB
    with console.status("") as status, PhotoFleet(scratch() / "together", status.update, job, settings) as fleet:
        fleet.children.environment[_NORMAL_PRIORITY] = "1"
        for name, own in pictures.items():
            fleet.join(name, own, meter="none", trainer_threads=1, inferences_per_day=INFERENCES)
        _make_rungs(fleet)
        if not on_mains:
            _set_budgets(fleet)
        began_s = time.monotonic()
        first_rungs = _start_training(fleet)
        fleet.wait(lambda: all(is_fine_tuned(fleet, rung) for rung in RUNGS.values()), "all are fine-tuned", TRAINING_S)
        devices = fleet.settled()
        took_s = time.monotonic() - began_s
        yield measured("together.time", took_s, "s")
        yield from _merged_updates(fleet)
        files = fleet.rung_files()
        for name, site in zip(NAMES, sites, strict=True):
            accuracy = load(files[RUNGS[name]]).evaluate(site / "test").accuracy
            yield measured(f"together.{name}.accuracy", 100 * accuracy, "%", note=RUNGS[name])
        if not on_mains:
            yield from _spending(devices, first_rungs, took_s)


def _make_rungs(fleet: PhotoFleet) -> None:
    fleet.wait(lambda: all(runs_its_rung(fleet, name) for name in NAMES), "all have timed the top rung")
    _request_rungs(fleet, train=False)
    fleet.wait(lambda: all(rung["version"] for rung in fleet.api.get("/api/v1/ladder")["rungs"]), "the rungs are made")


def _request_rungs(fleet: PhotoFleet, *, train: bool) -> None:
    for rung in RUNGS.values():
        fleet.api.put(f"/api/v1/ladder/{rung}/request", {"train": train})


def _set_budgets(fleet: PhotoFleet) -> None:
    """The first budgets follow from predictions, and the second from each device's timing of its rung."""
    for _ in range(2):
        for name, device in fleet.settled().items():
            needed_j = idle_agent_j(fleet, name) + _inferences_j(device, RUNGS[name])
            set_budget(fleet, name, needed_j / (1 - SPARE))


def _start_training(fleet: PhotoFleet) -> dict[str, str]:
    """Turn fine-tuning on, which takes a restart, and return each device's rung."""
    fleet.api.post("/api/v1/rounds/pause")
    fleet.change(training_share=0.01)
    _request_rungs(fleet, train=True)
    rungs = {name: device["precision"] for name, device in fleet.settled().items()}
    fleet.api.post("/api/v1/rounds/resume")
    return rungs


def _inferences_j(device: Json, rung: str) -> float:
    need = DeviceChoice.view(device["decision"]).alternative(rung)
    assert need is not None
    return need.j_per_day + reading_j(device)


def _merged_updates(fleet: PhotoFleet) -> Iterator[Figure]:
    rungs = {row["number"]: row["rung"] for row in fleet.api.every("/api/v1/rounds") if row["kind"] == "tune"}
    updates = [each for each in fleet.api.every("/api/v1/updates") if each["accepted"]]
    for name, rung in RUNGS.items():
        senders = [each["device"] for each in updates if rungs.get(each["round"]) == rung]
        yield measured(f"together.{name}.trainers", len(set(senders)), "devices", at_least(len(NAMES)), rung)
        yield measured(f"together.{name}.updates", len(senders), "updates", note=rung)


def _spending(devices: Mapping[str, Json], first_rungs: Mapping[str, str], took_s: float) -> Iterator[Figure]:
    for name, device in devices.items():
        budget_j = device["budget_j_per_day"]
        used_j = device["budget_used"] * budget_j + _inferences_j(device, RUNGS[name]) * took_s / DAY_S
        allowed_j = budget_j * (BURST_S + took_s) / DAY_S
        rungs = f"from {first_rungs[name]} to {device['precision']}"
        yield measured(f"together.{name}.budget", budget_j, "J a day", note=rungs)
        yield measured(f"together.{name}.used", 100 * used_j / allowed_j, "%", at_most(100), "of its credit")
