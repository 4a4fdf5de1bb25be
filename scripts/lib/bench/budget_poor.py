"""Times a fine-tuning of ResNet18 by two real devices on mains power, without and with a third on a small budget.

The time runs from the first round of training until the result has been validated, which needs the poor device too.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from evidence import Figure, at_most, measured

from bench.budget_rungs import JOB, QUICK, SMALL_BUDGET_J, pictures_by_device
from bench.harness import console, scratch
from bitfleet.aggregator.planner.waits import Why
from bitfleet.simulation.local.photo_fleet import Json, PhotoFleet, Photographs

POOR: Final = "attic"
MAX_RATIO: Final = at_most(1.3)


class Run(NamedTuple):
    """How long a fine-tuning took, and how many updates the poor device sent."""

    took_s: float
    poor_updates: int


def figures(*, quick: bool, sites: Sequence[Path] | None = None) -> Iterator[Figure]:
    job = JOB | QUICK if quick else JOB
    pictures = pictures_by_device(sites)
    beside = _fine_tune(job, pictures)
    without = _fine_tune(job, {name: own for name, own in pictures.items() if name != POOR})
    yield measured("poor.without", without.took_s, "s")
    yield measured("poor.with", beside.took_s, "s")
    yield measured("poor.ratio", beside.took_s / without.took_s, "times", MAX_RATIO)
    yield measured("poor.updates", beside.poor_updates, "from the poor device")


def _fine_tune(job: Json, pictures: Mapping[str, Photographs]) -> Run:
    folder = scratch() / f"poor-{len(pictures)}"
    job = job | {"gather_s": 0, "min_devices": len(pictures)}
    with console.status("") as status, PhotoFleet(folder, status.update, job) as fleet:
        for name, own in pictures.items():
            fleet.join(
                name, own, meter="none", trainer_threads=1, budget_j_per_day=SMALL_BUDGET_J if name == POOR else 0
            )
        fleet.wait(lambda: is_fine_tuned(fleet, "W8A8"), "the fine-tuned model is validated")
        rounds = fleet.api.every("/api/v1/rounds")
        updates = fleet.api.every("/api/v1/updates")
    opened_at = {each["number"]: each["opened_at"] for each in rounds if each["kind"] == "tune"}
    ended_at = max(each["closed_at"] or 0.0 for each in rounds)
    sent = sum(each["accepted"] for each in updates if each["device"] == POOR and each["round"] in opened_at)
    return Run(ended_at - min(opened_at.values()), sent)


def is_fine_tuned(fleet: PhotoFleet, rung: str) -> bool:
    codes = {each["rung"]: each["code"] for each in fleet.api.get("/api/v1/status")["rungs"]}
    return codes.get(rung) in {Why.UP_TO_DATE, Why.NO_ERRORS}
