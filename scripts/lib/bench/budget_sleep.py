"""Measures what wakes and idle time cost, in a real default fleet with TLS. Training is off.

Two devices with different classes only ever run with `--once`, in turns. After they have a model, one gets a budget
that needs a lower rung. A stand-in for `rpicam-vid` sends five frames a second of a still scene; its own processor time
is not counted. Idle agents and still cameras then run side by side, with and without a budget.
"""

import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import numpy as np
from cameras.journey import Tap
from evidence import Figure, at_least, at_most, measured, typical
from PIL import Image, ImageOps
from sklearn.datasets import load_sample_image

from bench.harness import progress, ratios, scratch, wait
from bitfleet.edge.camera.view import STILL_S
from bitfleet.edge.inference.runtime import SLOTS_FILE, read_slots
from bitfleet.edge.storage.files import MODELS_FOLDER
from bitfleet.edge.system.first_boot import to_toml
from bitfleet.edge.system.power import schedule
from bitfleet.simulation.local.photo_fleet import PhotoFleet
from bitfleet.simulation.local.processes import Child, ProcessFailed, bitfleet_command

JOB: Final = {"training_share": 0.0}
CLASSES: Final = {"day": ("flower", "park"), "night": ("negative", "park")}
PER_CLASS: Final = 14
MOST_WAKES: Final = 12
AMPLE_J: Final = 1e6
"""A budget that limits nothing, so that only waiting differs."""
SENSOR: Final = """#!{python} -S
import sys, time
if "--list-cameras" in sys.argv:
    sys.exit("0 : stand-in")
data, size = open({frames!r}, "rb").read(), 640 * 480 * 3 // 2
while True:
    for start in range(0, len(data), size):
        sys.stdout.buffer.write(data[start : start + size])
        sys.stdout.buffer.flush()
        time.sleep(0.2)
"""


class Sleepers(PhotoFleet):
    """A fleet whose devices reach the broker through `tap`."""

    def __init__(self, tap: Tap) -> None:
        super().__init__(scratch() / "sleep", lambda _: None, JOB, {"tls": "on", "advertise_broker": _url(tap)})
        self.tap = tap

    def prepare(self, name: str, classes: tuple[str, ...], **settings: object) -> None:
        """Write a device's settings, token and pictures."""
        folder = self.folder / name
        folder.mkdir(mode=0o700)
        (folder / "token").write_text(self.api.join_token())
        for each in classes:
            (folder / "pictures" / each).mkdir(parents=True)
            for number in range(PER_CLASS):
                _picture(each, number).save(folder / "pictures" / each / f"{name}-{number}.jpg")
        place = {"state_dir": folder, "device": name, "aggregator": self.api.url, "data": folder / "pictures"}
        (folder / "edge.toml").write_text(to_toml(place | {"meter": "none"} | settings))

    def command(self, name: str, *words: str) -> list[str]:
        return [*bitfleet_command(), *words, "--config", str(self.folder / name / "edge.toml")]

    def run(self, name: str, *words: str) -> float:
        """Run a command on a device, and return the processor seconds of it and its children."""
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        with (self.folder / "logs" / f"{name}.log").open("ab") as log:
            ran = subprocess.run(self.command(name, *words), stdout=log, stderr=log, check=False)
        if ran.returncode:
            raise ProcessFailed((self.folder / "logs" / f"{name}.log").read_text()[-2000:])
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

    def synchronize(self, name: str) -> float:
        """Run the wake at which an hour has passed."""
        schedule.make_due(self.folder / name)
        return self.run(name, "run", "--once", "--sleep", "600")

    def device(self, name: str) -> dict[str, object]:
        return dict(self.api.get(f"/api/v1/devices/{name}"))

    def alarms(self) -> list[str]:
        problems = self.api.get("/api/v1/problems")["problems"]
        return [each["summary"] for each in problems if each["severity"] != "info" and each["kind"] != "budget"]


def _url(tap: Tap) -> str:
    return f"mqtts://127.0.0.1:{tap.port}"


def _picture(name: str, number: int) -> Image.Image:
    whole = Image.fromarray(load_sample_image("china.jpg" if name == "park" else "flower.jpg"))
    part = whole.crop((20 * number, 8 * number, 20 * number + 320, 8 * number + 300))
    return ImageOps.invert(part) if name == "negative" else part


@contextmanager
def _fleet() -> Iterator[Sleepers]:
    with Tap() as tap, Sleepers(tap) as fleet:
        tap.target = urlsplit(json.loads((fleet.state / "endpoint.json").read_text())["broker"]).port or 0
        yield fleet


def figures(*, quick: bool) -> Iterator[Figure]:
    with _fleet() as fleet:
        for name, classes in CLASSES.items():
            fleet.prepare(name, classes)
        for name in progress([*CLASSES] * 3, "joining"):
            fleet.synchronize(name)
        yield from _answers(fleet, turns=2 if quick else 9)
        yield from _rung(fleet)
        yield from _quiet_wake(fleet)
        yield from _waiting(fleet, seconds=10 if quick else 120)


def _answers(fleet: Sleepers, turns: int) -> Iterator[Figure]:
    """Both commands read the same file, and the wake does not synchronize."""
    file = str(fleet.folder / "frame.jpg")
    _picture("flower", 3).save(file)
    fleet.synchronize("day")
    once_s = list[float]()
    classify_s = list[float]()
    for _ in progress(range(turns + 1), "answering"):
        once_s.append(fleet.run("day", "camera", file, "--once"))
        classify_s.append(fleet.run("day", "classify", file))
    note = f"{np.median(once_s[1:]):.2f} s against {np.median(classify_s[1:]):.2f} s"
    yield typical("sleep.once", ratios(once_s[1:], classify_s[1:]), "times classify", at_most(1.5), note)


def _rung(fleet: Sleepers) -> Iterator[Figure]:
    """Count the wakes of `day`. Only `night` has one of the classes."""
    top = fleet.device("day")["precision"]
    (cost,) = fleet.api.get("/api/v1/devices/day")["birth"]["costs"]
    fleet.set_budget("day", 0.8 * cost["energy_mj"])  # for its 1,000 pictures a day
    alarms = set[str]()
    count = 0
    while count < MOST_WAKES and _runs(fleet, "day") == top:
        count += 1
        for name in reversed(CLASSES):
            fleet.synchronize(name)
            alarms.update(fleet.alarms())
    yield measured("sleep.rung", count, "wakes", at_most(2), f"from {top} to {_runs(fleet, 'day')}")
    yield measured("sleep.alarms", len(alarms), "problems", at_most(0), "; ".join(alarms))


def _runs(fleet: Sleepers, name: str) -> str:
    (slot, *_), _ = read_slots(fleet.folder / name / MODELS_FOLDER / SLOTS_FILE)
    return slot.precision


def _quiet_wake(fleet: Sleepers) -> Iterator[Figure]:
    for name in [*CLASSES] * 2:
        fleet.synchronize(name)
    before = fleet.tap.forwarded_bytes
    took_s = fleet.synchronize("day")
    note = f"both ways, with TLS but without TCP's headers; {took_s:.1f} s of processor time"
    yield measured("sleep.quiet", (fleet.tap.forwarded_bytes - before) / 1e3, "kB", at_most(9), note)


def _waiting(fleet: Sleepers, seconds: int) -> Iterator[Figure]:
    environment = {"PATH": f"{_stand_in(fleet.folder)}{os.pathsep}{os.environ['PATH']}"}
    children = dict[tuple[str, str], Child]()
    for name, settings in {"mains": {}, "battery": {"budget_j_per_day": AMPLE_J}}.items():
        fleet.prepare(name, CLASSES["day"], camera={"page_port": 0, "sensor_w": 0}, **settings)
        for word in ("run", "camera"):
            log = fleet.folder / "logs" / f"{name}-{word}.log"
            children[name, word] = fleet.children.add(Child(word, fleet.command(name, word), log, environment))
    fleet.until(lambda: {"mains", "battery"} <= fleet.running(1), "both have a model", fleet.start_within_s)
    wait(round(STILL_S) + 30, "letting them settle")
    before_s = {key: _processor_s(child) for key, child in children.items()}
    wait(seconds, "measuring idle agents and still cameras")
    a_day_s = {key: (_processor_s(child) - before_s[key]) * 86_400 / seconds for key, child in children.items()}
    for figure, word, least in (("idle", "run", 2.7), ("still", "camera", 5)):
        note = f"{a_day_s['battery', word]:.0f} s a day with a budget, {a_day_s['mains', word]:.0f} s without"
        yield measured(
            f"sleep.{figure}", a_day_s["mains", word] / a_day_s["battery", word], "times less", at_least(least), note
        )


def _processor_s(child: Child) -> float:
    """Read the clock of clock_getcpuclockid(3). The kernel's ticks are too coarse for an idle process."""
    child.check()
    return time.clock_gettime(~child.pid << 3 | 2)


def _stand_in(folder: Path) -> Path:
    """Write a program that stands in for the sensor, and return its folder."""
    grey_HW = np.asarray(_picture("park", 0).convert("L").resize((640, 480)), np.float32)
    noisy_NHW = (grey_HW + np.random.default_rng(0).normal(0, 3, (7, 480, 640))).clip(0, 255).astype(np.uint8)
    (frames := folder / "frames").write_bytes(
        b"".join(each.tobytes() + b"\x80" * (each.size // 2) for each in noisy_NHW)
    )
    (program := folder / "bin" / "rpicam-vid").parent.mkdir()
    program.write_text(SENSOR.format(python=sys.executable, frames=str(frames)))
    program.chmod(0o755)
    return program.parent
