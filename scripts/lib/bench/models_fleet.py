"""The fleet of `scripts/bench/models`: one device in this process, which makes rungs without fine-tuning them."""

from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from bitfleet.aggregator import config
from bitfleet.aggregator.jobs.pretrained.network import resized_network
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.learning import birth_of
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.lone_device import LoneDevice


@dataclass(frozen=True)
class Files:
    """What a device downloads for a version: the model, and the held-out classifiers that evaluate it."""

    onnx: bytes
    held_out: bytes


def learned(pictures: Path, rungs: Sequence[str], pixels: int = 0) -> dict[str, Files]:
    """Return each rung's files. `pixels` replaces the input size of the default network."""
    with TemporaryDirectory(prefix="bitfleet-bench-") as name:
        folder = Path(name)
        with closing(Aggregator(_settings(folder, rungs, pixels))) as fleet:
            device = LoneDevice(fleet, pictures, folder, birth_of(pictures), lambda _: None, "a")
            return {rung: _made(fleet, device, rung) for rung in rungs}


def _settings(folder: Path, rungs: Sequence[str], pixels: int) -> config.Config:
    precisions = [each for each in rungs if each != str(TOP)]  # a job lists at most eight, and always has the top
    job = {"gather_s": 0.0, "training_share": 0.0, "classifier": "solved", "precisions": precisions}
    start = resized_network(folder / "start", pixels) if pixels else None
    return config.load(environment={}, overrides={"state_dir": folder / "state", "start": start, "job": job})


def _made(fleet: Aggregator, device: LoneDevice, rung: str) -> Files:
    if rung in map(str, fleet.context.job.lower_rungs):
        device.want(rung)
    fleet.settle({device.name: device})
    made = device.made(rung)
    if made is None:
        raise SystemExit(f"{rung} could not be made")
    version, file = made
    return Files(fleet.blobs.get(file.digest), fleet.blobs.get(version.held_out))
