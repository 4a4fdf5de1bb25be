"""A fleet on photographs, as `serve` and `run` start it: a pretrained network, and devices with class folders."""

import json
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from bitfleet.aggregator.planner.records import Alternative, DeviceChoice
from bitfleet.datasets.labelled_files import labelled_files
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.simulation.local.processes import (
    NOTHING,
    Child,
    ProcessFailed,
    ProcessFleet,
    bitfleet_command,
    configure,
    private_environment,
)

PATIENCE_S: Final = 900.0
"""The timeout for one version; the first one may have to download the network."""
TRAINING_S: Final = 7_200.0
POLL_S: Final = 1.0
"""Each poll is several requests, which take processor time from the fleet."""
REST_S: Final = 5.0
"""A fleet is at rest if nothing changes for this long. Devices report every two seconds."""
OPEN_TASKS: Final = frozenset({"offered", "uploading"})
WITHOUT_TORCH: Final = "import sys\nsys.modules['torch'] = None\n"

Json = dict[str, Any]
Photographs = Mapping[str, Sequence[Path]]
"""Files by class."""


class PhotoFleet(ProcessFleet):
    """A fleet whose devices have class folders. `tell` is called with its current activity during each wait."""

    start_within_s = PATIENCE_S

    def __init__(
        self,
        folder: Path,
        tell: Callable[[str], object],
        job: Mapping[str, Any] = NOTHING,
        settings: Mapping[str, Any] = NOTHING,
    ) -> None:
        super().__init__(folder, job, settings)
        self._tell = tell
        tell("the aggregator starts")

    def join(self, name: str, photographs: Photographs, *, torch: bool = True, **settings: Any) -> Child:
        """Start a device with these photographs and settings, optionally hiding PyTorch from it."""
        self.add(name, photographs)
        environment = NOTHING
        if not torch:
            (self.folder / "sitecustomize.py").write_text(WITHOUT_TORCH)
            environment = {"PYTHONPATH": str(self.folder)}
        return self.start_agent(name, environment, data=str(self.folder / "pictures" / name), **settings)

    def change(self, **settings: Any) -> None:
        """Restart the aggregator with other job settings."""
        self.aggregator.stop()
        self.job = {**self.job, **settings}
        configure(self.folder, self.settings, self.job)
        self.aggregator.start()
        self.until(self.api.answers, "the aggregator responds again", self.start_within_s)
        self.wait(lambda: all(map(self.api.is_online, self.agents)), "the devices are back")

    def forget(self, name: str) -> None:
        """Remove a device and what the fleet learned from it."""
        del self.agents[name]
        self.api.post(f"/api/v1/devices/{name}/forget")

    def add(self, name: str, photographs: Photographs) -> None:
        """Put photographs into the class folders of a device."""
        link(self.folder / "pictures" / name, photographs)

    def wait(self, condition: Callable[[], object], what: str, within_s: float = PATIENCE_S) -> None:
        """Like `until`, but report the fleet's activity meanwhile."""

        def is_met() -> object:
            self._tell(self.api.get("/api/v1/status")["activity"])
            return condition()

        self.until(is_met, what, within_s, POLL_S)

    def learned(self, pictures: int) -> Json:
        """Wait for a version solved from this many pictures that all devices run and have evaluated."""
        self.wait(lambda: self._has_learned(pictures), f"a model of {pictures} pictures runs")
        return self.newest()

    def _has_learned(self, pictures: int) -> bool:
        newest = self.newest()
        judged = newest["evaluation"] or {}
        reported = sum(each["pictures"] for each in judged.get("classes", ()))
        return reported == pictures and self.running(newest["version"]) == set(self.agents)

    def settled(self) -> dict[str, Json]:
        """Wait until the fleet is at rest, with every device on the newest version of its rung. Return them by id."""
        last: tuple[object, float] = None, 0.0

        def is_at_rest() -> bool:
            nonlocal last
            if (state := self._state()) is None or state != last[0]:
                last = state, time.monotonic()
            return time.monotonic() - last[1] >= REST_S

        self.wait(is_at_rest, "the fleet is at rest", TRAINING_S)
        return {name: self.api.get(f"/api/v1/devices/{name}") for name in self.agents}

    def _state(self) -> object:
        """Return what must stay the same in a fleet at rest, or None if it is at work."""
        rounds = self.api.every("/api/v1/rounds")
        devices = self.api.every("/api/v1/devices")
        is_busy = any(each["closed_at"] is None or OPEN_TASKS & each["tasks"].keys() for each in rounds)
        is_behind = any(each["versions_behind"] or not each["model_version"] for each in devices)
        if is_busy or is_behind or "being quantized" in self.api.get("/api/v1/status")["activity"]:
            return None
        return len(rounds), [(each["precision"], each["model_version"], each["reason"]) for each in devices]

    def set_budget(self, name: str, j_per_day: float) -> None:
        """Limit a device's answers, but not its training."""
        self.api.put(f"/api/v1/devices/{name}/training-budget", {"joules_per_day": MAINS_J_PER_DAY})
        self.api.put(f"/api/v1/devices/{name}/budget", {"joules_per_day": j_per_day})

    def rung_files(self) -> dict[str, Path]:
        """Download the newest file of each rung that has been measured, even if no device may run it."""
        rungs = self.api.get("/api/v1/ladder")["rungs"]
        return {each["precision"]: self.file(each["version"], each["precision"]) for each in rungs if each["version"]}

    def file_of(self, device: Json) -> Path:
        """Download the ONNX file that a device runs."""
        return self.file(device["model_version"], device["model_precision"])

    def newest(self) -> Json:
        return max(self.api.every("/api/v1/models"), key=lambda model: int(model["version"]))

    def running(self, version: int) -> set[str]:
        """The devices that run this version or a newer one."""
        return {device["id"] for device in self.api.every("/api/v1/devices") if device["model_version"] >= version}

    def digests(self, version: int) -> dict[str, str]:
        """Return the digests of a version's ONNX files, by precision."""
        exports = self.api.get(f"/api/v1/models/{version}")["exports"]
        return {export["precision"]: export["digest"] for export in exports}

    def file(self, version: int, precision: str) -> Path:
        """Wait for a version's ONNX file at this precision, and download it."""
        found = dict[str, str]()

        def is_made() -> bool:
            found.update(self.digests(version))
            return precision in found

        self.wait(is_made, f"the file of {precision} exists")
        path = self.folder / f"model-{version}-{precision}.onnx"
        path.write_bytes(self.api.blob(found[precision]))
        return path


def need_of(device: Json) -> Alternative:
    """Return what the aggregator knows of a device's cost on its rung."""
    choice = DeviceChoice.view(device["decision"])
    return next(each for each in choice.alternatives if each.precision == device["precision"])


def found_in(source: Path) -> dict[str, list[Path]]:
    """The photographs of a folder, by the names of their folders or a table of labels. Raises DataError."""
    found = labelled_files(source)
    photographs = dict[str, list[Path]]()
    for file, name in zip(found.paths, found.labels, strict=True):
        photographs.setdefault(name, []).append(file)
    return photographs


def link(folder: Path, photographs: Photographs) -> None:
    """Put links to photographs into class folders."""
    for name, files in photographs.items():
        place = folder / name
        place.mkdir(parents=True, exist_ok=True)
        for number, file in enumerate(files):
            (place / f"{number}-{file.name}").symlink_to(file.resolve())


def infer(pictures: Path, *options: str | Path) -> list[Json]:
    """Run `bitfleet classify`; return one row per picture, followed by the summary."""
    command = [*bitfleet_command("classify"), pictures, *options, "--json"]
    ran = subprocess.run(command, env=private_environment(), capture_output=True, text=True, check=False)
    if '{"summary"' not in ran.stdout:  # the exit status is also 1 if a damaged picture was skipped
        raise ProcessFailed(f"infer failed: {ran.stderr}")
    return [json.loads(line) for line in ran.stdout.splitlines()]


def tested(pictures: Path, file: Path) -> Json:
    """Return the accuracy of an ONNX file on class folders, as `infer` reports it."""
    return dict(infer(pictures, "--model", file)[-1]["summary"]["accuracy"])


def percent(accuracy: Json) -> float:
    return float(100 * accuracy["right"] / accuracy["pictures"])
