"""An agent that gets new pictures while it fine-tunes, in a control group with the memory of a Zero 2 W."""

import os
import random
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil
from evidence import Bound, Figure, at_most, measured

from bench.budget_poor import is_fine_tuned
from bitfleet.common.memory import control_groups
from bitfleet.edge.system.memory import MEGABYTE
from bitfleet.simulation.local.photo_fleet import TRAINING_S, PhotoFleet, Photographs, found_in
from bitfleet.simulation.local.processes import Child

LIMIT_MB: Final = 291
CODE_MB: Final = 20
"""The group is not charged for libraries that other programs have loaded, so this much of its limit must stay free."""
TRAINING_MB: Final = 125
"""A trainer of this resident size has loaded its pictures and weights."""
RUNG: Final = "W4A4@128"
JOB: Final = {"precisions": ["W8A8", RUNG], "flips": "none", "gather_s": 0}
NAME: Final = "zero"
PICTURES: Final = 280
NEW_PICTURES: Final = 20
WATCH_S: Final = 0.02


class Interface(NamedTuple):
    """The names of a memory controller's files, and of the counter of private memory."""

    limit: str
    swap: str
    events: str
    private: str


V1: Final = Interface("memory.limit_in_bytes", "memory.swappiness", "memory.oom_control", "rss")
V2: Final = Interface("memory.max", "memory.swap.max", "memory.events", "anon")


class MemoryGroup(NamedTuple):
    """A control group (cgroups(7))."""

    folder: Path
    interface: Interface

    def read_counters(self, file: str) -> dict[str, int]:
        lines = (self.folder / file).read_text().splitlines()
        return {name: int(value) for name, value in map(str.split, lines)}

    def read_used_mb(self) -> float:
        """Return the memory that the kernel cannot take back."""
        counters = self.read_counters("memory.stat")
        return (counters[self.interface.private] + counters["shmem"]) / MEGABYTE


def during_fine_tuning(folder: Path, sites: Sequence[Path]) -> Iterator[Figure]:
    """One device gets a random sample of the pictures of all sites."""
    first, new = _sample(sites)
    with _memory_group() as group, _watched(group) as used_mb, PhotoFleet(folder, lambda _: None, JOB) as fleet:
        agent = _join(fleet, group, first)
        fleet.learned(PICTURES)
        fleet.api.put(f"/api/v1/devices/{NAME}/rung", {"rung": RUNG})
        fleet.until(lambda: _is_training(agent), "the device fine-tunes", TRAINING_S)
        began_s = time.monotonic()
        fleet.add(NAME, new)
        fleet.wait(lambda: _runs_all_pictures(fleet), "the device runs a model with the new pictures")
        label_s = time.monotonic() - began_s
        fleet.wait(lambda: is_fine_tuned(fleet, RUNG), "fine-tuning has ended", TRAINING_S)
        fleet.settled()
        kills = group.read_counters(group.interface.events)["oom_kill"]
        declined = agent.log.read_text().count(": declined (")
    yield measured("memory.peak", max(used_mb), "MB", at_most(LIMIT_MB - CODE_MB), "private, from start to end")
    yield measured("memory.kills", kills, "processes", Bound("==", 0), f"with a limit of {LIMIT_MB} MB")
    yield measured("memory.declined", declined, "tasks", Bound("==", 0))
    yield measured("memory.label", label_s, "s", note=f"until a model has learned {NEW_PICTURES} new pictures")


def _sample(sites: Sequence[Path]) -> tuple[Photographs, Photographs]:
    labelled = [(label, file) for site in sites for label, files in found_in(site / "train").items() for file in files]
    if len(labelled) < PICTURES + NEW_PICTURES:
        raise SystemExit(f"{len(labelled)} pictures: expected at least {PICTURES + NEW_PICTURES}")
    first = dict[str, list[Path]]()
    new = dict[str, list[Path]]()
    for number, (label, file) in enumerate(random.Random(0).sample(labelled, PICTURES + NEW_PICTURES)):
        (first if number < PICTURES else new).setdefault(label, []).append(file)
    return first, new


def _join(fleet: PhotoFleet, group: MemoryGroup, photographs: Photographs) -> Child:
    """The agent enters the group as Python starts. It gets as many threads as on a board with four cores."""
    enter = f"import pathlib\npathlib.Path({str(group.folder / 'cgroup.procs')!r}).write_text('0')\n"
    (fleet.folder / "sitecustomize.py").write_text(enter)
    fleet.add(NAME, photographs)
    environment = {"PYTHONPATH": str(fleet.folder), "OMP_NUM_THREADS": "4"}
    return fleet.start_agent(NAME, environment, data=str(fleet.folder / "pictures" / NAME), meter="none")


def _is_training(agent: Child) -> bool:
    with suppress(psutil.Error):
        children = psutil.Process(agent.pid).children()
        trainers = (child for child in children if "bitfleet.edge.training.engine.trainer" in child.cmdline())
        return any(trainer.memory_info().rss > TRAINING_MB * MEGABYTE for trainer in trainers)
    return False


def _runs_all_pictures(fleet: PhotoFleet) -> bool:
    version = fleet.api.get(f"/api/v1/devices/{NAME}")["model_version"]
    evaluation = fleet.api.get(f"/api/v1/models/{version}")["evaluation"] or {}
    return sum(each["pictures"] for each in evaluation.get("classes", ())) == PICTURES + NEW_PICTURES


@contextmanager
def _memory_group() -> Iterator[MemoryGroup]:
    parent = _nearest_parent()
    folder = parent.folder / f"bitfleet-bench-{os.getpid()}"
    try:
        folder.mkdir()
    except OSError as error:
        raise SystemExit(f"cannot create a control group, which usually needs root: {error}") from error
    try:
        (folder / parent.interface.limit).write_text(str(LIMIT_MB * MEGABYTE))
        with suppress(FileNotFoundError):  # a kernel without swap
            (folder / parent.interface.swap).write_text("0")
        yield MemoryGroup(folder, parent.interface)
    finally:
        folder.rmdir()


def _nearest_parent() -> MemoryGroup:
    """Find the innermost group of this process whose subgroups can have a memory limit."""
    for folder in control_groups("memory", Path("/")):
        if (folder / V1.limit).exists():
            return MemoryGroup(folder, V1)
        with suppress(OSError):
            if "memory" in (folder / "cgroup.subtree_control").read_text().split():
                return MemoryGroup(folder, V2)
    raise SystemExit("this system has no control group that can limit memory")


@contextmanager
def _watched(group: MemoryGroup) -> Iterator[list[float]]:
    done = threading.Event()
    used_mb = list[float]()

    def watch() -> None:
        while not done.wait(WATCH_S):
            used_mb.append(group.read_used_mb())

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield used_mb
    finally:
        done.set()
        thread.join()
