"""Checks that real devices keep their budgets and use them, judged by the kernel's count of their processor time.

    snapshots   a camera and its agent, which fetch JPEG snapshots of a moving 720p scene
    rtsp        the same, with H.264 over RTSP
    smallest    like snapshots, with the smallest budget that the aggregator advises
    script      a camera whose frames come from a pipeline in a shell, which is killed after each look
    folder      an agent with class folders
    trainer     the only device of a second fleet, which fine-tunes the network
    restarted   a camera without a fleet that is restarted every two minutes; only its account is checked

No device sees the kernel's list of child processes, which JetPack 6 and macOS lack.

Both fleets start from the pretrained ResNet18. The first does not train. Its devices join at the lower of two rungs,
while a device on mains power runs the top one and labels a picture every minute.

Once all run their rungs, each gets a new budget with a full burst, and the window begins. A device may spend the budget
of the window and the burst. It has spent the processor time of its processes and their children, times the power of a
busy core. The kernel cannot see a radio or a sensor, so the fleets use Ethernet and the cameras have none. In a window
of a few minutes, devices have too little work to use up their burst.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import cycle
from pathlib import Path
from typing import Any, Final

import psutil
from cameras import supervisor
from cameras.moving_scene import MovingCamera, write_film
from cameras.network_camera import rtsp_camera
from evidence import Figure, at_least, at_most, measured

from bench.budget_account import ended_cpu_s, in_turn, some_pictures, write_digits
from bench.harness import console, progress, scratch
from bitfleet.edge.inference.runtime import SLOTS_FILE, read_slots
from bitfleet.edge.storage.files import MODELS_FOLDER
from bitfleet.edge.system.account import Account
from bitfleet.edge.system.board import processor
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.budget import BURST_S, DAY_S, Budget
from bitfleet.protocol.wire.spending import BudgetUse
from bitfleet.simulation.local.photo_fleet import Json, PhotoFleet, Photographs, found_in
from bitfleet.simulation.local.processes import Child, bitfleet_command

LEAST: Final = 0.8
LEAST_BY_DEVICE: Final = {"kept.trainer": 0.7}
MOST: Final = 1.05
TOP: Final = "W8A8"
LOWER: Final = "W8A8@160"
JOB: Final = {"medium": "ethernet", "precisions": [TOP, LOWER], "gather_s": 5.0}
CAMERA_S: Final = 600
FOLDER_S: Final = 200
TRAINER_S: Final = 1200
"""Budgets in seconds of a core a day: more than waiting takes, and far less than the device's work would."""
RAISE_J: Final = 1
"""Devices join with this much less. Lowering a budget just before the window would end a training."""
ANSWERS: Final = 1_000_000
"""A day's inferences for which the first fleet's rungs are chosen. The top rung is too expensive for them."""
LABELLED: Final = 60
CAMERA_LABELLED: Final = 10
"""About this many pictures are on a device."""
SHOTS: Final = 7
LABELLER: Final = "mains"
TICK_S: Final = 5
TICKS_PER_MINUTE: Final = 60 // TICK_S
RESTART_S: Final = 120
MAX_ERROR: Final = 0.1
WITHOUT_CHILDREN: Final = """
import io, os
def hiding(function):
    def hidden(path, *arguments, **options):
        if str(path).startswith("/proc/") and str(path).endswith("/children"):
            raise FileNotFoundError(2, "No such file or directory", path)
        return function(path, *arguments, **options)
    return hidden
os.stat = hiding(os.stat)
io.open = hiding(io.open)
"""
DECODER: Final = """
import sys, time
from PIL import Image
while True:
    file = sys.argv[1 + int(time.monotonic()) % len(sys.argv[1:])]
    sys.stdout.buffer.write(Image.open(file).convert("RGB").resize((640, 480)).tobytes())
    time.sleep(0.2)
"""


@dataclass(frozen=True, slots=True)
class Reading:
    """What a device has spent and done so far."""

    at_s: float
    kernel_j: float
    version: int
    rung: str
    answers: float


@dataclass
class Device:
    """A device on a budget, with its readings of the window."""

    name: str
    fleet: PhotoFleet
    j_per_day: float
    processes: list[Child]
    readings: list[Reading] = field(default_factory=list)

    @property
    def state(self) -> Path:
        return self.fleet.folder / self.name

    def read(self) -> Reading:
        slots, _ = read_slots(self.state / MODELS_FOLDER / SLOTS_FILE)
        return Reading(
            at_s=time.monotonic(),
            kernel_j=_joules(sum(map(_processor_s, self.processes))),
            version=slots[0].version if slots else 0,
            rung=slots[0].precision if slots else "",
            answers=Account(self.state).totals().pictures,
        )

    def use(self) -> BudgetUse:
        credit = Account(self.state).credit()
        return credit.use if credit else BudgetUse()

    def set_budget(self, j_per_day: float) -> None:
        self.fleet.api.put(f"/api/v1/devices/{self.name}/budget", {"joules_per_day": j_per_day})
        self.fleet.wait(lambda: self.use().budget == str(Budget(j_per_day)), f"{self.name} has its budget")

    def begin(self) -> None:
        """Begin the window. A budget that is raised is counted from then on, and starts with a full burst."""
        self.set_budget(self.j_per_day - RAISE_J)
        self.readings.append(self.read())
        self.set_budget(self.j_per_day)


def figures(*, quick: bool, minutes: int, data: Path | None = None) -> Iterator[Figure]:
    """`data` has the class folders `train` and `test`; by default, handwritten digits."""
    minutes = 1 if quick else minutes
    data = data or write_digits(scratch() / "digits")
    labelled = found_in(data / "train")
    unseen = in_turn(found_in(data / "test"))
    with ExitStack() as stack:
        with console.status("") as status:
            sources = _serve(stack, [file for _, file in unseen[:SHOTS]])
            fleet = stack.enter_context(PhotoFleet(scratch() / "kept", status.update, JOB | {"training_share": 0.0}))
            devices = _populate(fleet, labelled, sources)
            devices.append(_start_trainer(stack, status.update, labelled, minutes))
            restarted = _start_restarted(fleet, sources["snapshots"], min(RESTART_S, 20 * minutes))
        _run_window(fleet, devices, unseen, minutes)
        restarts = list(restarted())
        for device in reversed(devices):
            for process in device.processes:
                process.stop()  # which saves its account
        yield measured("kept.window", minutes, "minutes", note=f"pictures of {data.name}")
        for device in devices:
            yield from _spending(device)
            yield from _work(device)
        yield from restarts


def _serve(stack: ExitStack, pictures: Sequence[Path]) -> dict[str, Json]:
    """Start the network cameras, and return the table `[camera]` of each device that has one."""
    snapshots = stack.enter_context(MovingCamera(pictures)).snapshot
    _, stream = stack.enter_context(rtsp_camera(film=write_film(scratch() / "film", pictures)))
    pipeline = ["sh", "-c", '"$@" | cat', "sh", sys.executable, "-c", DECODER, *map(str, pictures)]
    return {
        "snapshots": {"source": snapshots},
        "rtsp": {"source": stream},
        "smallest": {"source": snapshots},
        "script": {"command": pipeline, "sensor_w": 0},
    }


def _populate(fleet: PhotoFleet, labelled: Photographs, sources: dict[str, Json]) -> list[Device]:
    fleet.join(LABELLER, some_pictures(labelled, LABELLED, first=0), meter="none")
    devices = {
        name: _join(fleet, name, some_pictures(labelled, CAMERA_LABELLED, first), CAMERA_S, inferences_per_day=ANSWERS)
        for first, name in enumerate(sources, start=2)
    }
    devices["folder"] = _join(
        fleet, "folder", some_pictures(labelled, LABELLED, first=1), FOLDER_S, inferences_per_day=ANSWERS
    )
    fleet.wait(lambda: all(each.read().rung == LOWER for each in devices.values()), f"the devices run {LOWER}")
    for name, source in sources.items():
        settings = (devices[name].state / "edge.toml").read_text()
        devices[name].processes.append(_start_camera(fleet, name, source, settings=settings))
    fleet.wait(lambda: all(devices[name].read().answers for name in sources), "the cameras answer")
    devices["smallest"].j_per_day = _advised_j(fleet, "smallest")
    return list(devices.values())


def _start_camera(
    fleet: PhotoFleet, name: str, table: Json, *options: str, settings: str = "", restart_s: int = 0
) -> Child:
    config = fleet.folder / f"{name}-camera.toml"
    config.write_text(settings + "".join(f"camera.{key} = {json.dumps(value)}\n" for key, value in table.items()))
    camera = *bitfleet_command(), "camera", "--config", str(config), "--port", "0", *options
    command = sys.executable, "-IS", supervisor.__file__, str(restart_s), *camera
    log = fleet.folder / "logs" / f"{name}-camera.log"
    return fleet.children.add(Child(f"{name}-camera", command, log, _without_children()))


def _start_restarted(fleet: PhotoFleet, source: Json, restart_s: int) -> Callable[[], Iterator[Figure]]:
    """Start the camera, and return a function that stops it and judges its account. Its first start is not counted."""
    name = "restarted"
    device = Device(name, fleet, round(_joules(CAMERA_S)), [])
    model = fleet.file_of(fleet.api.get("/api/v1/devices/folder"))
    options = "--device", name, "--state", str(device.state), "--data", str(fleet.folder / "pictures" / name)
    start = partial(_start_camera, fleet, name, source, *options, f"--model={model}", f"--budget={device.j_per_day}")
    first = start()
    fleet.wait(lambda: device.use().used_j, "the camera without a fleet answers")
    first.stop()
    before_j = device.use().used_j
    camera = start(restart_s=restart_s)

    def judge() -> Iterator[Figure]:
        camera.check()
        before_s = ended_cpu_s()
        camera.stop()
        kernel_j = _joules(ended_cpu_s() - before_s)
        account_j = device.use().used_j - before_j
        yield measured(f"kept.{name}.error", abs(account_j / kernel_j - 1), "of the kernel's count", at_most(MAX_ERROR))
        yield measured(f"kept.{name}.kernel", kernel_j, "J", note=f"restarted every {restart_s} s")
        yield measured(f"kept.{name}.account", account_j, "J", note="what the device shows as used")

    return judge


@cache
def _without_children() -> dict[str, str]:
    """Return the environment in which a program does not find /proc/PID/task/TID/children."""
    folder = scratch()
    (folder / "sitecustomize.py").write_text(WITHOUT_CHILDREN)
    return {"PYTHONPATH": os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))}


def _start_trainer(stack: ExitStack, tell: Callable[[str], object], labelled: Photographs, minutes: int) -> Device:
    job = JOB | {"deadline_s": 60 * max(2, minutes / 3)}  # so that rounds end within the window, but not all four
    fleet = stack.enter_context(PhotoFleet(scratch() / "kept-training", tell, job))
    trainer = _join(fleet, "trainer", some_pictures(labelled, LABELLED, first=0), TRAINER_S)
    fleet.wait(lambda: trainer.read().version and _training_rounds(fleet), "the training begins")
    return trainer


def _join(fleet: PhotoFleet, name: str, pictures: Photographs, core_s: float, **settings: Any) -> Device:
    j_per_day = round(_joules(core_s))
    fleet.add(name, pictures)
    settings |= {"data": str(fleet.folder / "pictures" / name), "budget_j_per_day": j_per_day - RAISE_J}
    agent = fleet.start_agent(name, _without_children(), meter="none", **settings)
    return Device(name, fleet, j_per_day, [agent])


def _advised_j(fleet: PhotoFleet, name: str) -> float:
    """Return the smallest budget of a camera, from the preview of one that is too small."""
    fleet.wait(lambda: fleet.api.get(f"/api/v1/devices/{name}")["birth"]["frame_mj"], "the cost of a frame is known")
    preview = {"devices": [name], "dry_run": True, "change": {"action": "set_budget", "joules_per_day": 1}}
    (effect,) = fleet.api.post("/api/v1/bulk/change", preview)["effects"]
    return float(effect["needs_j_per_day"])


def _run_window(fleet: PhotoFleet, devices: Sequence[Device], unseen: Sequence[tuple[str, Path]], minutes: int) -> None:
    for device in devices:
        device.begin()
    for minute, (label, file) in zip(progress(range(minutes), "minutes"), cycle(unseen)):
        (fleet.folder / "pictures" / LABELLER / label / f"new-{minute}{file.suffix}").symlink_to(file.resolve())
        for _ in range(TICKS_PER_MINUTE):
            time.sleep(TICK_S)
            for device in devices:
                device.fleet.check()
                device.readings.append(device.read())


def _spending(device: Device) -> Iterator[Figure]:
    name = f"kept.{device.name}"
    first = device.readings[0]
    middle = device.readings[len(device.readings) // 2]
    last = device.readings[-1]
    watts = device.j_per_day / DAY_S
    allowed_j = watts * (last.at_s - first.at_s + BURST_S)
    spent_j = last.kernel_j - first.kernel_j
    late_w = (last.kernel_j - middle.kernel_j) / (last.at_s - middle.at_s)
    yield measured(f"{name}.budget", device.j_per_day, "J a day")
    yield measured(f"{name}.spent", spent_j / allowed_j, "of the allowed", at_most(MOST), f"of {allowed_j:.1f} J")
    yield measured(f"{name}.enough", spent_j / allowed_j, "of the allowed", at_least(LEAST_BY_DEVICE.get(name, LEAST)))
    yield measured(f"{name}.late", late_w / watts, "of the budget's rate", note="in the second half")
    yield measured(f"{name}.kernel", spent_j, "J")
    yield measured(f"{name}.account", device.use().used_j, "J", note="what the device shows as used")


def _work(device: Device) -> Iterator[Figure]:
    name = f"kept.{device.name}"
    readings = device.readings
    rungs = " and ".join(dict.fromkeys(each.rung for each in readings))
    rounds = _training_rounds(device.fleet)
    updates = [each for each in device.fleet.api.every("/api/v1/updates") if each["round"] in rounds]
    yield measured(f"{name}.frames", Account(device.state).totals().pictures - readings[0].answers, "classified")
    yield measured(f"{name}.versions", len({each.version for each in readings}) - 1, "installed", note=rungs)
    yield measured(f"{name}.updates", sum(each["accepted"] for each in updates), "of training")


def _training_rounds(fleet: PhotoFleet) -> set[int]:
    return {each["number"] for each in fleet.api.every("/api/v1/rounds") if each["kind"] == "tune"}


def _processor_s(child: Child) -> float:
    """Return the processor time of a process and its descendants, also of those that have ended."""
    child.check()
    parent = psutil.Process(child.pid)
    while True:
        with suppress(psutil.NoSuchProcess):  # its time has just moved to its parent
            times = [each.cpu_times() for each in (parent, *parent.children(recursive=True))]
            return float(sum(each.user + each.system + each.children_user + each.children_system for each in times))


def _joules(core_s: float) -> float:
    return core_s * board_of(processor()).core_w
