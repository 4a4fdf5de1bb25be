"""Runs the parts one after another, so that a crash or a hang costs only one result.

The state folder is only read. No part uses the owner's pictures or contacts the fleet.
"""

import json
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from queue import Empty
from typing import Any, Final, TypeVar, get_type_hints

import psutil

from bitfleet.common.memory import usable_memory_bytes
from bitfleet.datasets import DataError
from bitfleet.edge.camera import status
from bitfleet.edge.camera.connections import reason_for
from bitfleet.edge.camera.sources.choose import source_of
from bitfleet.edge.inference.runtime import SLOTS_FILE, model_path, read_slots
from bitfleet.edge.measure.board_check import parts
from bitfleet.edge.measure.board_check.parts import (
    TRAINING,
    Capture,
    Exactness,
    Failure,
    Metering,
    Software,
    Timing,
    Training,
)
from bitfleet.edge.measure.board_check.synthetic import RUNGS
from bitfleet.edge.measure.conditions import Conditions, conditions, moment
from bitfleet.edge.measure.meters.choose import NONE
from bitfleet.edge.measure.plain import from_plain
from bitfleet.edge.measure.quick import PictureCost
from bitfleet.edge.settings.camera import CameraConfig
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import MODELS_FOLDER
from bitfleet.edge.storage.permissions import Access, access_to
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.edge.system.cores import usable_cores
from bitfleet.edge.system.memory import MEGABYTE
from bitfleet.edge.training.process import TrainerChild, has_engine
from bitfleet.edge.training.task import TrainerError
from bitfleet.protocol import networks
from bitfleet.protocol.costs.training_memory import peak_bytes
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import parse_several

PATIENCE_S: Final = 1000.0
"""For a part that computes. TensorRT's trial may take 15 minutes."""
SENSOR_PATIENCE_S: Final = 90.0
"""For a meter or a camera. Some network cameras take 40 s to send their first frame."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Skipped:
    """Why a part was not run."""

    reason: str


@dataclass(frozen=True)
class Results:
    """What the parts found.

    Attributes:
        timings: by rung, and for the installed model by "installed" and its rung.
        accelerators: the top rung on each provider.
    """

    conditions: Conditions
    kernels: str
    meter: Metering | Failure
    exactness: dict[str, Exactness | Failure]
    timings: dict[str, Timing | Failure]
    accelerators: dict[str, PictureCost | Failure]
    training: Training | Failure | Skipped
    cameras: list[Capture | Failure | Skipped]


def check_board(config: Config, begin: Callable[[str], object]) -> Results:
    """Run every part. `begin` is told the name of each."""
    before = moment()
    threads = config.threads or usable_cores()
    begin("reading the meter")
    metering = isolated(parts.metering, SENSOR_PATIENCE_S, meter=config.meter)
    meter = NONE if isinstance(metering, Failure) else config.meter
    software = isolated(parts.software, provider=config.provider)
    if isinstance(software, Failure):  # the rungs will fail in the same way
        software = Software()
    exactness: dict[str, Exactness | Failure] = {}
    timings: dict[str, Timing | Failure] = {}
    accelerators: dict[str, PictureCost | Failure] = {}
    with temporary_folder() as folder:
        paths = {rung: Path(folder, f"{rung}.onnx") for rung in RUNGS}
        for rung, path in paths.items():
            begin(f"checking {rung}")
            exactness[rung] = isolated(parts.exactness, rung=rung, path=path, threads=threads)
        for name, path in (paths | _installed(config.state_dir, folder)).items():
            begin(f"timing {name}")
            timings[name] = isolated(parts.timing, path=path, meter=meter, threads=threads)
        for name in software.providers:
            begin(f"trying {name}")
            top = paths[RUNGS[0]]
            accelerators[name] = isolated(parts.accelerator, provider=name, path=top, meter=meter, threads=threads)
    begin("training")
    training = _training(meter, threads)
    seen = conditions(threads, before, moment())
    begin("opening the camera")
    return Results(seen, software.kernels, metering, exactness, timings, accelerators, training, _cameras(config))


def isolated(part: Callable[..., T], patience_s: float = PATIENCE_S, **arguments: Any) -> T | Failure:
    """Call a function of `parts` in a new process."""
    try:
        child = TrainerChild(parts.__name__, {})
    except OSError as error:
        return Failure("its process did not start", str(error))
    try:
        child.send(json.dumps({"part": part.__name__, "arguments": arguments}, default=str))
        answer = child.answer(patience_s)
    except TrainerError as error:
        ended, _, output = str(error).replace("the trainer", "its process", 1).partition(": ")
        return Failure(ended, output)
    except Empty:
        return Failure(f"no result within {patience_s:g} s")
    finally:
        child.stop()
    if "failure" in answer:
        return from_plain(Failure, answer["failure"])
    result: T = from_plain(get_type_hints(part)["return"], answer["result"])
    return result


def _installed(state_dir: Path, folder: Path) -> dict[str, Path]:
    """Copy the installed model, if there is one, because a running agent may write over it."""
    slots, _ = read_slots(state_dir / MODELS_FOLDER / SLOTS_FILE)
    with suppress(OSError, IndexError):
        copy = folder / "installed.onnx"
        copy.write_bytes(model_path(state_dir / MODELS_FOLDER, slots[0].digest).read_bytes())
        return {f"installed {slots[0].precision}": copy}
    return {}


def _training(meter: str, threads: int) -> Training | Failure | Skipped:
    if not has_engine():
        return Skipped("the compiled engine is not installed")
    network = networks.parse(TRAINING.architecture)
    needed = peak_bytes(network, parse_several(TRAINING.precision), Method.parse(TRAINING.method), TRAINING.batch)
    available = min(psutil.virtual_memory().available, usable_memory_bytes())
    if available < needed:
        return Skipped(f"it needs {needed // MEGABYTE} MB, and {available // MEGABYTE} MB are available")
    return isolated(parts.training, meter=meter, threads=threads)


def _cameras(config: Config) -> list[Capture | Failure | Skipped]:
    if access_to(config.state_dir) is not Access.FULL:
        return [Skipped("its settings can be read only with sudo")]
    running = status.read(config.state_dir)
    if running and time.time() - status.written_at(config.state_dir) < status.STALE_S:
        if running.problem:
            return [Failure(reason_for(running.problem, "the running camera reports a problem"), running.problem)]
        return [Skipped("it is running, and reports no problem")]
    if config.camera is not None:
        return [_camera(each) for each in config.camera.cameras.values()]
    attached = _camera(CameraConfig())
    if isinstance(attached, Failure):
        return [Skipped(f"none is in the settings, and no attached one works ({attached.reason})")]
    return [attached]


def _camera(settings: CameraConfig) -> Capture | Failure | Skipped:
    with suppress(DataError):  # the part reports it
        if not source_of(settings).is_continuous:
            return Skipped("its pictures come from a folder or a topic")
    source = {name: getattr(settings, name) for name in ("source", "command", "frames", "decode_all", "view")}
    return isolated(parts.capture, SENSOR_PATIENCE_S, settings=source)
