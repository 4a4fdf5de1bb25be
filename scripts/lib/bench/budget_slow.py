"""Times a fine-tuning of ResNet18 by two real devices, without and with a third that is five times slower.

From the first round until the result has been validated, the devices take turns on one core: all processes of the
others are suspended. The slow one has shorter turns, and reports its inferences as that much slower.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from signal import Signals
from threading import Event
from typing import Final

import psutil
from evidence import Figure, measured

from bench.budget_poor import MAX_RATIO, is_fine_tuned
from bench.budget_rungs import NAMES, QUICK, pictures_by_device
from bench.harness import console, scratch
from bitfleet.aggregator.jobs.pretrained.network import resized_network
from bitfleet.edge.training.process import _NORMAL_PRIORITY
from bitfleet.simulation.local.photo_fleet import Json, PhotoFleet, Photographs

SLOW: Final = NAMES[0]
SLOWER: Final = 5
TURN_S: Final = 0.2
PIXELS: Final = 128
JOB: Final = {"precisions": ["W8A8"], "passes_per_picture": 0, "gather_s": 0}
SLOW_TIMINGS: Final = f"""
import sys

if "run" in sys.orig_argv:
    from dataclasses import replace

    from bitfleet.edge.agent.backends import Backends

    def on_cpu(*arguments, real=Backends._on_cpu):
        timed = real(*arguments)
        return replace(timed, latency_ms={SLOWER} * timed.latency_ms)

    Backends._on_cpu = on_cpu
"""


def figures(*, quick: bool, sites: Sequence[Path] | None = None) -> Iterator[Figure]:
    job = JOB | QUICK if quick else JOB
    pictures = pictures_by_device(sites)
    with_s = _fine_tune_s(job, pictures)
    without_s = _fine_tune_s(job, {name: own for name, own in pictures.items() if name != SLOW})
    yield measured("slow.without", without_s, "s")
    yield measured("slow.with", with_s, "s")
    yield measured("slow.ratio", with_s / without_s, "times", MAX_RATIO)


def _fine_tune_s(job: Json, pictures: Mapping[str, Photographs]) -> float:
    folder = scratch() / f"slow-{len(pictures)}"
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(SLOW_TIMINGS)
    settings = {"start": str(resized_network(folder / "network", PIXELS)), "page": False}
    job = job | {"min_devices": len(pictures)}
    with console.status("") as status, PhotoFleet(folder / "fleet", status.update, job, settings) as fleet:
        fleet.children.environment[_NORMAL_PRIORITY] = "1"
        for name, own in pictures.items():
            fleet.add(name, own)
            environment = {"PYTHONPATH": str(folder)} if name == SLOW else {}
            data = str(fleet.folder / "pictures" / name)
            fleet.start_agent(name, environment, data=data, meter="none", trainer_threads=1)
        fleet.api.put("/api/v1/ladder/W8A8/request", {"train": True})
        fleet.until(lambda: any(row["kind"] == "tune" for row in fleet.api.every("/api/v1/rounds")), "it fine-tunes")
        return _time_in_turns_s(fleet)


def _time_in_turns_s(fleet: PhotoFleet) -> float:
    began_s = time.monotonic()
    done = Event()
    with ThreadPoolExecutor(1) as thread:
        turns = thread.submit(_take_turns, {name: child.pid for name, child in fleet.agents.items()}, done)
        try:
            fleet.wait(lambda: is_fine_tuned(fleet, "W8A8"), "the fine-tuned model is validated")
        finally:
            done.set()
        turns.result()
    return time.monotonic() - began_s


def _take_turns(pids: Mapping[str, int], done: Event) -> None:
    """An absent device's turn passes unused, so that the others are equally fast without it."""
    try:
        while not done.is_set():
            for name in NAMES:
                processes = _processes(pids[name]) if name in pids else []
                _signal(processes, Signals.SIGCONT)
                time.sleep(TURN_S / SLOWER if name == SLOW else TURN_S)
                _signal(processes, Signals.SIGSTOP)
    finally:
        for pid in pids.values():
            _signal(_processes(pid), Signals.SIGCONT)


def _processes(pid: int) -> list[psutil.Process]:
    agent = psutil.Process(pid)
    return [agent, *agent.children(recursive=True)]


def _signal(processes: Sequence[psutil.Process], signal: Signals) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signal)
