"""Time and memory of everything that reads pictures, by the number and size of the pictures.

    scripts/bench/sizes                                        up to 100,000 pictures, about ten minutes
    scripts/bench/sizes --quick                                up to 2,000 and 12 megapixels, a minute
    scripts/bench/sizes --json docs/results/bench/sizes.json

Four programs read the same class folders, each in a fresh process: training data as the trainer holds it, inference,
the pictures that an exporter checks a model on, and calibration with 256 of them. Time is CPU time. Memory is the peak
growth of the process after its first picture. For training and export, it is also given relative to the pictures kept
in memory. Finally a real agent starts with each folder, and is timed until the aggregator lists it as online.

The small pictures are JPEG files of 64×64 pixels. Each large size has eight photographs.
"""

import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from io import BytesIO
from multiprocessing import get_context
from pathlib import Path
from typing import Final

import numpy as np
from evidence import Figure, Table, at_most, measured
from PIL import Image

from bench.harness import finish, limited, options, peak_mb, progress, scratch, timed
from bitfleet.datasets import load
from bitfleet.edge.inference.sources import stored
from bitfleet.export.commands.weights import calibration_pictures, tensors_for
from bitfleet.export.pictures import load_pictures
from bitfleet.export.weights import Weights
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.networks import resnet18
from bitfleet.simulation.local.processes import ProcessFleet

NETWORK: Final = resnet18(width=0.25, input_shape=(3, 32, 32))
COUNTS: Final = (1_000, 10_000, 100_000)
MEGAPIXELS: Final = (1, 12, 60)
LARGE: Final = 8
"""Pictures of each large size."""
SMALL_SIDE: Final = 64
CLASSES: Final = 10
DIFFERENT: Final = 100
"""The number of distinct small pictures; the rest are copies."""
KEPT: Final = at_most(1.2)
GROWTH: Final = at_most(1.6)
"""Allowed growth in time per picture with ten times as many. Noise can add 50 %; quadratic work gives 10."""
ONLINE: Final = at_most(9)


@dataclass(frozen=True)
class Usage:
    """The cost of one program on one folder. `kept_mb` is the size of the pictures that it keeps in memory."""

    pictures: int
    kept_mb: float
    cpu_s: float
    grown_mb: float


def main() -> None:
    arguments = options(__doc__, quick="fewer and smaller pictures, no limits").parse_args()
    counts, sizes = ((200, 2_000), (1, 12)) if arguments.quick else (COUNTS, MEGAPIXELS)
    folders = {f"{count:,}": write_small_pictures(scratch() / str(count), count) for count in counts}
    folders |= {f"{size}MP": _large(scratch() / f"{size}mp", size) for size in sizes}
    cases = [(label, program) for label in folders for program in PROGRAMS]
    read = _read([(program, folders[label]) for label, program in cases])
    taken = dict(zip(cases, progress(read, "reading pictures", total=len(cases)), strict=True))
    online_s = _online(folders)
    labels = [f"{count:,}" for count in counts[-2:]]
    figures = limited([*_figures(taken, online_s), *_growth(taken, labels)], arguments)
    cells = {("agent online", label): f"{seconds:.1f} s" for label, seconds in online_s.items()}
    cells |= {(program, label): f"{row.cpu_s:.3g} s {row.grown_mb:.0f} MB" for (label, program), row in taken.items()}
    finish(arguments, figures, ("numpy", "pillow"), Table.grid("", "", cells))


def write_small_pictures(folder: Path, count: int) -> Path:
    drawn = [_photograph(SMALL_SIDE, SMALL_SIDE, seed) for seed in range(DIFFERENT)]
    for number in range(count):
        path = folder / str(number % CLASSES) / f"{number:06}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(drawn[number % DIFFERENT])
    return folder


def _large(folder: Path, megapixels: int) -> Path:
    """Write photographs with a camera's 4:3 aspect ratio."""
    height = round((megapixels * 1e6 * 3 / 4) ** 0.5)
    photograph = _photograph(height * 4 // 3, height, seed=megapixels)
    for number in range(LARGE):
        path = folder / str(number % 2) / f"{number}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(photograph)
    return folder


def _photograph(width: int, height: int, seed: int) -> bytes:
    """Soft shapes as a JPEG file."""
    shapes = Image.fromarray(np.random.default_rng(seed).integers(0, 256, (8, 8, 3), np.uint8))
    stream = BytesIO()
    shapes.resize((width, height), Image.Resampling.BICUBIC).save(stream, "JPEG")
    return stream.getvalue()


def _read(jobs: list[tuple[str, Path]]) -> Iterator[Usage]:
    """Run each job in a new process, forked from one that has only loaded the libraries."""
    context = get_context("forkserver")
    context.set_forkserver_preload(["bench.sizes"])
    with ProcessPoolExecutor(1, mp_context=context, max_tasks_per_child=1) as pool:
        yield from pool.map(take, *zip(*jobs, strict=True))


def take(program: str, source: Path) -> Usage:
    """Measure a program on a source, after reading one picture to load the decoder."""
    next(stored([source]).items).read(NETWORK.input_shape)
    results: list[tuple[int, int]] = []
    grown_mb, cpu_s = timed(peak_mb, lambda: results.append(PROGRAMS[program](source)))
    ((pictures, kept_bytes),) = results
    return Usage(pictures, kept_bytes / 1e6, cpu_s, grown_mb)


def _train(source: Path) -> tuple[int, int]:
    held = load(source, input_shape=NETWORK.input_shape, classes=NETWORK.classes).pictures_NCHW
    return len(held), held.nbytes


def _infer(source: Path) -> tuple[int, int]:
    """Read the pictures as inference does, but do not run a model."""
    return sum(bool(item.read(NETWORK.input_shape).size) for item in stored([source]).items), 0


def _export(source: Path) -> tuple[int, int]:
    held = load_pictures(source, NETWORK).pictures_NCHW
    return len(held), held.nbytes


def _calibrate(source: Path) -> tuple[int, int]:
    weights = Weights(NETWORK, (FP32,), initial_tensors(NETWORK, FP32, 0))
    seen = calibration_pictures(source, NETWORK)
    assert seen is not None
    tensors_for(weights, Precision(8, 8), seen)
    return len(seen), 0


PROGRAMS: Final = {"training": _train, "inference": _infer, "export": _export, "calibration": _calibrate}


def _online(sources: dict[str, Path]) -> dict[str, float]:
    """Seconds from the start of an agent's process until the aggregator lists it as online."""
    taken_s = {}
    with ProcessFleet(scratch(), {"architecture": NETWORK.spec, "min_devices": 100}) as fleet:
        for number, (label, source) in enumerate(progress(sources.items(), "starting agents", total=len(sources))):
            name = f"agent-{number}"
            began_s = time.perf_counter()
            agent = fleet.start_agent(name, data=str(source))
            agent.until(partial(fleet.api.is_online, name), "the agent is online")
            taken_s[label] = time.perf_counter() - began_s
            agent.stop()
    return taken_s


def _figures(taken: dict[tuple[str, str], Usage], online_s: dict[str, float]) -> Iterator[Figure]:
    for label, seconds in online_s.items():
        yield measured(f"start.{label}.online", seconds, "s", ONLINE, "an agent with this folder, wall time")
    for (label, program), row in taken.items():
        yield measured(f"{program}.{label}.cpu", row.cpu_s, "s of CPU time", of=row.pictures)
        yield measured(f"{program}.{label}.memory", row.grown_mb, "MB", of=row.pictures)
        if row.kept_mb > 100:
            note = f"of the process, over the {row.kept_mb:.0f} MB of its pictures"
            yield measured(f"{program}.{label}.memory.over_kept", row.grown_mb / row.kept_mb, "ratio", KEPT, note)


def _growth(taken: dict[tuple[str, str], Usage], labels: list[str]) -> Iterator[Figure]:
    """Whether ten times the pictures take ten times as long."""
    for program in PROGRAMS:
        if program != "calibration":
            few, many = (taken[label, program] for label in labels)
            ratio = (many.cpu_s / many.pictures) / (few.cpu_s / few.pictures)
            note = f"CPU time per picture, of {labels[1]} over {labels[0]}"
            yield measured(f"{program}.growth", ratio, "ratio", GROWTH, note)
