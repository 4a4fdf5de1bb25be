"""A new default fleet's processor time until its devices run each kind of model, and what they write meanwhile."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil
from evidence import Figure, at_most, measured

from bench.harness import console
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.waits import Why
from bitfleet.edge.inference.runtime import SLOTS_FILE, model_path, read_slots
from bitfleet.edge.storage.files import MODELS_FOLDER
from bitfleet.protocol.operators import onnx_file
from bitfleet.simulation.local.photo_fleet import TRAINING_S, PhotoFleet, found_in
from bitfleet.simulation.local.processes import Child

INFERENCES: Final = 864_000
WRITTEN_MB: Final = at_most(100)


class Usage(NamedTuple):
    """What a process and its children have used, including those that have ended."""

    cpu_s: float
    written_bytes: int


def process_usage(child: Child) -> Usage:
    parent = psutil.Process(child.pid)
    cpu_s = 0.0
    written_bytes = 0
    for process in (parent, *parent.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            cpu_s += sum(process.cpu_times()[:4])
            written_bytes += process.io_counters().write_bytes
    return Usage(cpu_s, written_bytes)


def until_lower_rung(folder: Path, budgets_j: Mapping[Path, float]) -> Iterator[Figure]:
    """Give each site its budget. At least one must be too small for the top rung."""
    with PhotoFleet(folder, lambda _: None) as fleet:
        for site, budget_j in budgets_j.items():
            _join(fleet, site, budget_j_per_day=budget_j, inferences_per_day=INFERENCES)
        yield _time_until(fleet, "first_model", lambda: all(_installed_rungs(fleet)))
        yield _time_until(fleet, "lower_rung", lambda: set(_installed_rungs(fleet)) != {TOP_RUNG})
        fleet.wait(lambda: not _is_quantizing(fleet), "the cache has all rungs for the next run")


def until_fine_tuned(folder: Path, sites: list[Path]) -> Iterator[Figure]:
    """All sites are on mains power. The rest after the first run outlasts the benchmark."""
    with PhotoFleet(folder, lambda _: None, {"training_share": 0.01}) as fleet:
        for site in sites:
            _join(fleet, site)
        yield _time_until(fleet, "first_model", lambda: all(_installed_rungs(fleet)))
        yield _time_until(fleet, "fine_tuned", lambda: all(_is_fine_tuned(fleet, name) for name in fleet.agents))
        fleet.settled()
        written_mb = [process_usage(agent).written_bytes / 1e6 for agent in fleet.agents.values()]
        yield measured("written", max(written_mb), "MB", WRITTEN_MB, "the most on a device", values=written_mb)


def _join(fleet: PhotoFleet, site: Path, **settings: float) -> None:
    fleet.join(site.name, found_in(site / "train"), torch=True, trainer_threads=1, **settings)


def _time_until(fleet: PhotoFleet, name: str, condition: Callable[[], bool]) -> Figure:
    """Conditions read the devices' files, because asking the aggregator would add to its time."""
    fleet.until(condition, name, TRAINING_S, every_s=0.5)
    aggregator_s = process_usage(fleet.aggregator).cpu_s
    total_s = aggregator_s + sum(process_usage(agent).cpu_s for agent in fleet.agents.values())
    note = f"{aggregator_s:.0f} s on the aggregator; devices run {', '.join(_installed_rungs(fleet))}"
    console.print(f"{name}: {total_s:.0f} s, of which {note}")
    return measured(name, total_s, "s", note=note)


def _installed_rungs(fleet: PhotoFleet) -> list[str]:
    """Return each device's rung, which is empty before its first model."""
    installed = (read_slots(fleet.folder / name / MODELS_FOLDER / SLOTS_FILE)[0] for name in fleet.agents)
    return [slots[0].precision if slots else "" for slots in installed]


def _is_quantizing(fleet: PhotoFleet) -> bool:
    return any(rung["code"] == Why.QUANTIZING for rung in fleet.api.get("/api/v1/status")["rungs"])


def _is_fine_tuned(fleet: PhotoFleet, name: str) -> bool:
    folder = fleet.folder / name / MODELS_FOLDER
    slots, _ = read_slots(folder / SLOTS_FILE)
    return "bitfleet.trained" in onnx_file.metadata(model_path(folder, slots[0].digest).read_bytes())
