"""A fleet on photographs, as `serve` and `run` start it: a pretrained network, and devices with class folders."""

import json
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from processes import NOTHING, Child, ProcessFailed, ProcessFleet

from edge.data.labelled_files import labelled_files

PATIENCE_S: Final = 900.0
"""The timeout for one version; the first one may have to download the network."""
POLL_S: Final = 1.0
"""Each poll is several requests, which take processor time from the fleet."""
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

    def join(self, name: str, photographs: Photographs, *, torch: bool = True) -> Child:
        """Start a device with these photographs, optionally hiding PyTorch from it."""
        self.add(name, photographs)
        environment = NOTHING
        if not torch:
            (self.folder / "sitecustomize.py").write_text(WITHOUT_TORCH)
            environment = {"PYTHONPATH": str(self.folder)}
        return self.start_agent(name, environment, data=str(self.folder / "pictures" / name))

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
        return judged.get("pictures") == pictures and self.running(newest["version"]) == set(self.agents)

    def settled(self) -> Json:
        """Wait until every device has answered and runs the resulting version, however many pictures were usable."""
        self.wait(self._has_settled, "every device runs a model")
        return self.newest()

    def _has_settled(self) -> bool:
        rounds, newest = self.api.every("/api/v1/rounds"), self.newest()
        is_busy = any(each["closed_at"] is None or OPEN_TASKS & each["tasks"].keys() for each in rounds)
        return not is_busy and bool(newest["evaluation"]) and self.running(newest["version"]) == set(self.agents)

    def newest(self) -> Json:
        return max(self.api.every("/api/v1/models"), key=lambda model: int(model["version"]))

    def running(self, version: int) -> set[str]:
        """The devices that run this version or a newer one."""
        return {device["id"] for device in self.api.every("/api/v1/devices") if device["model_version"] >= version}

    def file(self, version: int, precision: str) -> Path:
        """Wait for a version's ONNX file at this precision, and download it."""
        found = dict[str, str]()

        def is_made() -> bool:
            exports = self.api.get(f"/api/v1/models/{version}")["exports"]
            found.update({export["precision"]: export["digest"] for export in exports})
            return precision in found

        self.wait(is_made, f"the file of {precision} exists")
        path = self.folder / f"model-{version}-{precision}.onnx"
        path.write_bytes(self.api.blob(found[precision]))
        return path


def found_in(source: Path) -> dict[str, list[Path]]:
    """The photographs of a folder, by the names of their folders or a table of labels. Raises DataError."""
    found, photographs = labelled_files(source), dict[str, list[Path]]()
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
    """Run `bitfleet-edge infer`; return one row per picture, followed by the summary."""
    command = [Path(sys.executable).with_name("bitfleet-edge"), "infer", pictures, *options, "--json"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if '{"summary"' not in ran.stdout:  # the exit status is also 1 if a damaged picture was skipped
        raise ProcessFailed(f"infer failed: {ran.stderr}")
    return [json.loads(line) for line in ran.stdout.splitlines()]
