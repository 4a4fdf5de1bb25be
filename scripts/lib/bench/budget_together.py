"""Checks that three real devices fine-tune together, on budgets that lead to 8, 4 and 1 bits with a third to spare.

On each device, a program classifies five 720p JPEG files a second, which are enlarged pictures of its site.
The budgets are set before the lower rungs exist. One is smaller if it would otherwise fit the rung above.
To save time, each rung is fine-tuned once, on half the usual samples.
Each site is tested with the common file of its rung, also in a fleet on mains power.
"""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from evidence import Figure, at_least, at_most, measured
from PIL import Image

from bench.budget_account import in_turn, write_digits
from bench.budget_poor import is_fine_tuned
from bench.budget_price import FILES, LARGE, MAX_ERROR, PROGRAM, start_program
from bench.budget_rungs import NAMES, QUICK, pictures_by_device, runs_its_rung, set_budget
from bench.harness import console, scratch
from bitfleet.common.terminal import shown
from bitfleet.edge.system.account import Account
from bitfleet.edge.training.process import _NORMAL_PRIORITY
from bitfleet.model import load
from bitfleet.protocol.costs.budget import BURST_S, DAY_S
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.costs.picture_price import BOOKED
from bitfleet.protocol.wire.spending import NOTHING, Spending
from bitfleet.simulation.local.photo_fleet import TRAINING_S, Json, PhotoFleet, Photographs, found_in

RUNGS: Final = dict(zip(NAMES, ("W8A8", "W4A4@128", "W1A4@64"), strict=True))
PICTURES_PER_S: Final = 5
INFERENCES: Final = round(PICTURES_PER_S * DAY_S)
SPARE: Final = 1 / 3
BELOW: Final = 0.9
"""A budget is at most this share of the day at the rung above, so that noise does not move the device."""
SETTLES_S: Final = 120.0
JOB: Final = {
    "precisions": list(RUNGS.values()),
    "training_passes": 1440,
    "passes_per_picture": 0,
    "training_share": 0.0,  # until the budgets are set
    "turns": "none",
    "gather_s": 5.0,
}


class _Moves:
    """Follows which rungs the devices install, and compares plan and account `SETTLES_S` after each first move."""

    def __init__(self, fleet: PhotoFleet) -> None:
        self._fleet = fleet
        self._moved: dict[str, tuple[float, Spending]] = {}
        self.installed = defaultdict[str, list[str]](list)
        self.errors: dict[str, Figure] = {}

    def look(self) -> None:
        for name in NAMES:
            device = _device(self._fleet, name)
            rung = device["model_precision"]
            if self.installed[name][-1:] != [rung]:
                self._moved[name] = time.monotonic(), _account(self._fleet, name) if self.installed[name] else NOTHING
                self.installed[name].append(rung)
                console.print(shown(f"{name} runs {rung}: {device['reason']}"))
            moved_s, before = self._moved[name]
            if rung == RUNGS[name] and name not in self.errors and time.monotonic() - moved_s >= SETTLES_S:
                self.errors[name] = _plan_error(name, device, _account(self._fleet, name).since(before))

    def are_compared(self) -> bool:
        self.look()
        return len(self.errors) == len(NAMES)


def figures(*, quick: bool, sites: Sequence[Path] | None = None, on_mains: bool = False) -> Iterator[Figure]:
    pictures: Mapping[str, Photographs]
    if sites:
        pictures = {name: found_in(site / "train") for name, site in zip(NAMES, sites, strict=True)}
    else:
        pictures = pictures_by_device(None)
        sites = [write_digits(scratch() / "digits")] * len(NAMES)
    job = JOB | QUICK if quick else JOB
    with console.status("") as status, PhotoFleet(scratch() / "together", status.update, job) as fleet:
        fleet.children.environment[_NORMAL_PRIORITY] = "1"
        for name, own in pictures.items():
            fleet.join(name, own, meter="none", threads=1, trainer_threads=1, inferences_per_day=INFERENCES)
        fleet.wait(lambda: all(runs_its_rung(fleet, name) for name in NAMES), "all have timed the top rung")
        moves = _Moves(fleet)
        if not on_mains:
            _start_classifying(fleet, sites)
            moves.look()
            _set_budgets(fleet)
            fleet.wait(moves.are_compared, "all have run their rungs for two minutes")
            _set_budgets(fleet)  # now from timings instead of predictions
        began_s = time.monotonic()
        before = {name: _account(fleet, name) for name in NAMES}
        _start_training(fleet)

        def are_fine_tuned() -> bool:
            moves.look()
            return all(is_fine_tuned(fleet, rung) for rung in RUNGS.values())

        fleet.wait(are_fine_tuned, "all are fine-tuned", TRAINING_S)
        yield measured("together.time", time.monotonic() - began_s, "s")
        yield from _merged_updates(fleet)
        files = fleet.rung_files()
        for name, site in zip(NAMES, sites, strict=True):
            accuracy = load(files[RUNGS[name]]).evaluate(site / "test").accuracy
            yield measured(f"together.{name}.accuracy", 100 * accuracy, "%", note=RUNGS[name])
        if not on_mains:
            moves.look()
            yield from moves.errors.values()
            for name in NAMES:
                yield from _spending(
                    _device(fleet, name), moves.installed[name], _account(fleet, name).since(before[name])
                )


def _device(fleet: PhotoFleet, name: str) -> Json:
    return dict(fleet.api.get(f"/api/v1/devices/{name}"))


def _account(fleet: PhotoFleet, name: str) -> Spending:
    return Account(fleet.folder / name).totals()


def _start_classifying(fleet: PhotoFleet, sites: Sequence[Path]) -> None:
    for name, site in zip(NAMES, sites, strict=True):
        frames = scratch() / f"frames-{name}"
        frames.mkdir()
        for number, (_, file) in enumerate(in_turn(found_in(site / "test"))[:FILES]):
            with Image.open(file) as picture:
                picture.convert("RGB").resize(LARGE).save(frames / f"{number}.jpg", quality=85)
        start_program(fleet, f"program-{name}", PROGRAM, fleet.folder / name, frames, PICTURES_PER_S)
    fleet.wait(lambda: all(BOOKED in _device(fleet, name)["birth"]["codecs"] for name in NAMES), "prices are booked")


def _set_budgets(fleet: PhotoFleet) -> None:
    for name, rung in RUNGS.items():
        days_j = {each["precision"]: each["planned_j"] for each in _device(fleet, name)["day"]["rungs"]}
        above_j = [BELOW * day_j for day_j in days_j.values() if day_j > days_j[rung]]
        set_budget(fleet, name, min([days_j[rung] / (1 - SPARE), *above_j]))


def _plan_error(name: str, device: Json, spent: Spending) -> Figure:
    """Compare the days without idling, which is still predicted."""
    planned_j = sum(part["planned_j"] for part in device["day"]["parts"] if part["name"] in {"reading", "network"})
    booked_j = spent.answers_mj / spent.pictures * INFERENCES / MJ_PER_J
    note = f"{planned_j:,.0f} J planned, {booked_j:,.0f} booked"
    return measured(f"together.{name}.plan", 100 * abs(planned_j / booked_j - 1), "%", at_most(100 * MAX_ERROR), note)


def _start_training(fleet: PhotoFleet) -> None:
    """Turn fine-tuning on, which takes a restart."""
    fleet.api.post("/api/v1/rounds/pause")
    fleet.change(training_share=0.01)
    for rung in RUNGS.values():
        fleet.api.put(f"/api/v1/ladder/{rung}/request", {"train": True})
    fleet.api.post("/api/v1/rounds/resume")


def _merged_updates(fleet: PhotoFleet) -> Iterator[Figure]:
    rungs = {row["number"]: row["rung"] for row in fleet.api.every("/api/v1/rounds") if row["kind"] == "tune"}
    updates = [each for each in fleet.api.every("/api/v1/updates") if each["accepted"]]
    for name, rung in RUNGS.items():
        senders = [each["device"] for each in updates if rungs.get(each["round"]) == rung]
        yield measured(f"together.{name}.trainers", len(set(senders)), "devices", at_least(len(NAMES)), rung)
        yield measured(f"together.{name}.updates", len(senders), "updates", note=rung)


def _spending(device: Json, installed: Sequence[str], spent: Spending) -> Iterator[Figure]:
    name = device["id"]
    budget_j = device["budget_j_per_day"]
    allowed_j = budget_j * (BURST_S + spent.seconds) / DAY_S
    used = 100 * spent.above_idle_mj / MJ_PER_J / allowed_j
    yield measured(f"together.{name}.budget", budget_j, "J a day")
    yield measured(f"together.{name}.spare", 100 * (1 - device["planned_j_per_day"] / budget_j), "%")
    yield measured(f"together.{name}.installed", len(installed), "rungs", at_most(2), ", ".join(installed))
    yield measured(f"together.{name}.used", used, "%", at_most(100), "of its credit")
