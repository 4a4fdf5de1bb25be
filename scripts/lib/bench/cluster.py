"""Checks that simulations on a Dask cluster are bit-identical with any workers, and that memory stays flat.

    scripts/bench/cluster                                     up to 10,000 devices
    scripts/bench/cluster --quick                             up to 1,000
    scripts/bench/cluster --json docs/results/bench/cluster.json

The same run is computed by local processes, by one worker of a cluster, by three, and by three of which one is killed.
Then every device of a fleet trains in one round. Each simulation runs in a separate process, whose peak memory the
kernel reports. That excludes the workers.
"""

import os
import signal
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Final

from distributed import LocalCluster
from evidence import Figure, at_least, at_most, measured

from bench.harness import finish, in_new_process, options, progress, resident_peak_mb, scratch
from bitfleet.simulation.runner import final_model, run
from bitfleet.simulation.setup import Setup

FLEETS: Final = (100, 1_000, 10_000)
MAX_GROWTH: Final = at_most(1.2)
SETUP: Final = Setup(
    "cnn4:width=0.25,input=1x8x8,classes=10",
    data="digits",
    pictures=0,
    partition="drawn:10",
    devices=60,
    sampled=60,
    rounds=2,
    batch=10,
    recipe="ef+sign",
    last=1,
)


def main() -> None:
    arguments = options(__doc__, quick="up to 1,000 devices").parse_args()
    fleets = FLEETS[:2] if arguments.quick else FLEETS
    with LocalCluster(n_workers=1, threads_per_worker=1, host="127.0.0.1", dashboard_address="127.0.0.1:0") as cluster:
        figures = [*_equality(cluster, scratch()), *_memory(cluster, scratch(), fleets)]
    finish(arguments, figures, ("numpy", "torch", "distributed"))


def _equality(cluster: LocalCluster, folder: Path) -> Iterator[Figure]:
    address = cluster.scheduler_address
    digests = {
        "processes": in_new_process(_simulate, SETUP, folder / "processes")[0],
        "one worker": in_new_process(_simulate, SETUP, folder / "one", address)[0],
    }
    cluster.scale(3)
    cluster.wait_for_workers(3)
    digests["three"] = in_new_process(_simulate, SETUP, folder / "three", address)[0]
    killer = threading.Thread(target=_kill_one, args=(cluster, folder / "killed"))
    killer.start()
    digests["three, one of them killed"] = in_new_process(_simulate, SETUP, folder / "killed", address)[0]
    killer.join()
    same = sum(digest == digests["processes"] for digest in digests.values())
    note = f"final models by their SHA-256: {'; '.join(digests)}"
    yield measured("models.bit_equal", same, "runs", at_least(len(digests)), note, of=len(digests))


def _kill_one(cluster: LocalCluster, folder: Path) -> None:
    """Kill a worker once some devices have trained."""
    while len(list(folder.glob("*.residuals/*-1"))) < SETUP.sampled // 4:
        time.sleep(0.005)
    os.kill(next(iter(cluster.workers.values())).process.pid, signal.SIGKILL)


def _memory(cluster: LocalCluster, folder: Path, fleets: tuple[int, ...]) -> Iterator[Figure]:
    peaks = []
    for devices in progress(fleets, "simulating fleets"):
        began_s = time.perf_counter()
        setup = replace(SETUP, devices=devices, sampled=devices, rounds=1)
        peaks.append(in_new_process(_simulate, setup, folder / str(devices), cluster.scheduler_address)[1])
        note = f"the process that runs the simulation; {time.perf_counter() - began_s:.0f} s"
        yield measured(f"memory.{devices}_devices", peaks[-1], "MB", note=note)
    note = f"with {fleets[-1]:,} devices over {fleets[0]:,}"
    yield measured("memory.growth", peaks[-1] / peaks[0], "ratio", MAX_GROWTH, note)


def _simulate(setup: Setup, folder: Path, cluster: str = "") -> tuple[str, float]:
    """Return the SHA-256 of the final model, and the peak memory of this process."""
    run([setup], folder, 2, "cpu", show=False, cluster=cluster)
    return sha256(final_model(setup, folder).to_bytes()).hexdigest(), resident_peak_mb()
