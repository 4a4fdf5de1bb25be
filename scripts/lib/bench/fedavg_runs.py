"""What both sides of `scripts/bench/fedavg` share: the pictures, the measuring of devices, and kept outcomes."""

import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Final, Self

import psutil
from pydantic import TypeAdapter

from bench.harness import console, resident_peak_mb
from bench.learning_pictures import photographs_of
from bench.learning_runs import Run
from bitfleet.common.files.writing import write_atomic
from bitfleet.simulation.local.photo_fleet import Photographs, found_in

RUNG: Final = "W4A4@96"
MB: Final = 1e6
POLL_S: Final = 0.25


@dataclass(frozen=True)
class PictureSet:
    """The training pictures of each device, and the folders of test pictures: one, or one for each site."""

    folder: Path
    devices: Sequence[Photographs]
    tests: Sequence[Path]

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Give each site a device, or else divide the pictures as `scripts/bench/learning` does."""
        if sites := sorted(each.parent for each in folder.glob("*/train")):
            return cls(folder, [found_in(site / "train") for site in sites], [site / "test" for site in sites])
        run = Run(folder, (RUNG,))
        photographs = photographs_of(run).items()
        devices = [{label: files[index :: run.devices] for label, files in photographs} for index in range(run.devices)]
        return cls(folder, devices, [folder / "test"])

    @property
    def name(self) -> str:
        return self.folder.name

    @property
    def validation(self) -> Path:
        """This folder may not exist."""
        return self.folder / "val"


@dataclass(frozen=True)
class Costs:
    """What a job costs a device. `memory_mb` is the largest peak of any device, and the others are means."""

    sent_mb: float
    received_mb: float
    cpu_s: float
    memory_mb: float


@dataclass(frozen=True)
class Outcome:
    """The model file that a job ends with, and what it cost."""

    onnx: bytes
    costs: Costs


_COSTS: Final = TypeAdapter(Costs)


def kept(folder: Path, name: str, play: Callable[[], Outcome]) -> Outcome:
    """Play a job, unless the folder has its outcome."""
    model_file = folder / f"{name}.onnx"
    costs_file = folder / f"{name}.json"
    if not costs_file.exists():
        with console.status(name):
            outcome = play()
        write_atomic(costs_file, _COSTS.dump_json(outcome.costs))
        write_atomic(model_file, outcome.onnx)
    return Outcome(model_file.read_bytes(), _COSTS.validate_json(costs_file.read_bytes()))


class Usage:
    """Watches the devices' processes and their children during a `with` block. This needs Linux.

    A device's memory is the sum of the resident peaks of its processes that exist at the same time.
    """

    def __init__(self, pids: Callable[[], Sequence[int]]) -> None:
        self._pids = pids
        self._cpu_s = defaultdict[int, float](float)
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self.memory_mb = 0.0

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    @property
    def cpu_s(self) -> float:
        """The devices' mean processor time since they started."""
        return fmean(self._cpu_s.values())

    def _watch(self) -> None:
        while not self._ended.wait(POLL_S):
            for pid in self._pids():
                with suppress(psutil.Error, OSError, ValueError):  # a process has just ended
                    self._measure(psutil.Process(pid))

    def _measure(self, device: psutil.Process) -> None:
        processes = [device, *device.children(recursive=True)]
        times = [each.cpu_times() for each in processes]
        cpu_s = sum(each.user + each.system + each.children_user + each.children_system for each in times)
        self._cpu_s[device.pid] = max(self._cpu_s[device.pid], cpu_s)
        self.memory_mb = max(self.memory_mb, sum(resident_peak_mb(each.pid) for each in processes))
