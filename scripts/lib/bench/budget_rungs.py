"""Checks that budgets lead three real devices to 8, 4 and 1 bits, and that each ends within its budget.

The fleet has ResNet18's default ladder, and no device has a training budget or mains power. `attic` gets a small
budget. `door` and `yard` plan for a picture a second: `door` follows the advice for a budget that is too small, and
that of `yard` is lowered until it runs one bit. The run ends when the fleet is at rest, or has to save up energy.
"""

from collections.abc import Iterator, Sequence
from math import ceil
from pathlib import Path
from typing import Final

from evidence import Figure, at_most, measured

from bench.budget_account import some_pictures, write_digits
from bench.harness import console, scratch
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.simulation.local.photo_fleet import Json, PhotoFleet, Photographs, found_in, need_of

NAMES: Final = ("attic", "door", "yard")
SMALL_BUDGET_J: Final = 3000
PICTURES: Final = 33
"""A device has at least this many."""
INFERENCES: Final = {"attic": 1000, "door": 86_400, "yard": 86_400}
JOB: Final = {"training_passes": 960, "passes_per_picture": 0, "gather_s": 5.0}
QUICK: Final = {"training_passes": 320}
TOO_SMALL: Final = 0.97
"""To move `yard` down, it gets this share of its planned day."""


def figures(*, quick: bool, sites: Sequence[Path] | None = None) -> Iterator[Figure]:
    job = JOB | QUICK if quick else JOB
    with console.status("") as status, PhotoFleet(scratch() / "rungs", status.update, job) as fleet:
        for name, pictures in pictures_by_device(sites).items():
            fleet.join(name, pictures, meter="none", inferences_per_day=INFERENCES[name])
        fleet.wait(lambda: all(runs_its_rung(fleet, name) for name in NAMES), "all have timed the top rung")
        advised_j = [_try_budget(fleet, "door", tried_j)["needs_j_per_day"] for tried_j in (0, 100, 1000, 1500)]
        set_budget(fleet, "attic", SMALL_BUDGET_J)
        set_budget(fleet, "door", advised_j[0])
        set_budget(fleet, "yard", advised_j[0])
        fleet.wait(lambda: _all_fit(fleet), "the advised budgets are met")
        while parse_rung((yard := _device(fleet, "yard"))["precision"]).weight_bits > 1:
            set_budget(fleet, "yard", TOO_SMALL * yard["planned_j_per_day"])
            fleet.wait(lambda: _has_left(fleet, "yard", yard["precision"]), "yard has moved down")
        fleet.wait(lambda: _has_stopped(fleet), "the fleet rests, or saves up energy")
        yield measured("rungs.advised", len(set(filter(None, advised_j))), "different budgets", at_most(1))
        for name in NAMES:
            yield from _outcome(fleet, name)


def pictures_by_device(sites: Sequence[Path] | None) -> dict[str, Photographs]:
    """`sites` has class folders for each device; by default, they get different handwritten digits."""
    if sites:
        return {name: some_pictures(found_in(site), PICTURES, 0) for name, site in zip(NAMES, sites, strict=True)}
    digits = found_in(write_digits(scratch() / "digits") / "train")
    return {name: some_pictures(digits, PICTURES, first) for first, name in enumerate(NAMES)}


def _device(fleet: PhotoFleet, name: str) -> Json:
    return dict(fleet.api.get(f"/api/v1/devices/{name}"))


def set_budget(fleet: PhotoFleet, name: str, j_per_day: float) -> None:
    fleet.api.put(f"/api/v1/devices/{name}/budget", {"joules_per_day": ceil(j_per_day)})


def _try_budget(fleet: PhotoFleet, name: str, j_per_day: float) -> Json:
    preview = {"devices": [name], "dry_run": True, "change": {"action": "set_budget", "joules_per_day": j_per_day}}
    return dict(fleet.api.post("/api/v1/bulk/change", preview)["effects"][0])


def runs_its_rung(fleet: PhotoFleet, name: str) -> bool:
    """Whether a device has installed and timed the rung that was chosen for it."""
    if not fleet.api.is_online(name):
        return False
    device = _device(fleet, name)
    is_installed = device["model_version"] and device["model_precision"] == device["precision"]
    return bool(is_installed and need_of(device).latency_ms)


def _has_left(fleet: PhotoFleet, name: str, rung: str) -> bool:
    return runs_its_rung(fleet, name) and _device(fleet, name)["precision"] != rung


def _all_fit(fleet: PhotoFleet) -> bool:
    return all(runs_its_rung(fleet, name) and _device(fleet, name)["feasible"] for name in NAMES)


def _has_stopped(fleet: PhotoFleet) -> bool:
    status = fleet.api.get("/api/v1/status")
    is_saving = any(each["is_saving_energy"] for each in status["live"])
    return is_saving or not any(each["is_busy"] for each in status["rungs"])


def _outcome(fleet: PhotoFleet, name: str) -> Iterator[Figure]:
    device = _device(fleet, name)
    need = need_of(device)
    budget_j = device["budget_j_per_day"]
    forecast_j = device["planned_j_per_day"]
    used_j = device["telemetry"]["budget_use"]["used_j"]
    yield measured(f"rungs.{name}.budget", budget_j, "J a day")
    yield measured(f"rungs.{name}.bits", parse_rung(need.precision).weight_bits, "bits", note=need.precision)
    yield measured(f"rungs.{name}.accuracy", 100 * (need.accuracy or 0.0), "%", note="the fleet's validation")
    yield measured(f"rungs.{name}.forecast", 100 * forecast_j / budget_j, "%", at_most(100), f"{need.source}, of a day")
    yield measured(f"rungs.{name}.used", 100 * used_j / budget_j, "%", at_most(100), "modelled, so far")
