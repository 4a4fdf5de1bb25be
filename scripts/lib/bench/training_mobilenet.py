"""Part of `scripts/bench/training`: fine-tuning MobileNetV2. The time of a step, and the memory of a real device."""

import time
from collections.abc import Iterator
from contextlib import suppress
from statistics import median
from typing import Final

import psutil
from evidence import Figure, measured, typical

from bench.harness import console, ratios, resident_peak_mb, scratch
from bench.training_steps import BASELINE, Row, measure
from bench.training_tasks import CLASSES, MAX_MB, picture_folder
from bitfleet.common.terminal import shown
from bitfleet.protocol import networks
from bitfleet.protocol.costs.training_memory import peak_bytes
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks.mobilenet import MOBILENET_V2
from bitfleet.simulation.local.photo_fleet import PhotoFleet, found_in

SPEC: Final = f"mobilenetv2-layout:width=1,input=3x{{0}}x{{0}},classes={CLASSES},zero=114"
RESNET: Final = f"resnet18-layout:width=1,stem=7x7,input=3x{{0}}x{{0}},classes={CLASSES},zero=114"
SIZES: Final = (96, 128)
ROWS: Final = (BASELINE, "engine W8A8", "engine W4A8", "torch W8A8", "inference W8A8")
METHOD: Final = "oqfl+stored+tune"
BATCH: Final = 8
PICTURES: Final = 300
PASSES: Final = 480
"""A sixth of a default training. Memory does not grow with the number of steps."""
SAMPLE_S: Final = 0.02


def step_figures(repeats: int) -> Iterator[Figure]:
    rows = {(pixels, name): Row(name, SPEC.format(pixels), METHOD) for pixels in SIZES for name in ROWS}
    resnet = Row("engine W8A8", RESNET.format(224), METHOD)
    measure([*rows.values(), resnet], BATCH, repeats)
    for (pixels, name), row in rows.items():
        times = ratios(row.step_ms, rows[pixels, BASELINE].step_ms)
        note = f"{median(row.step_ms):.1f} ms of CPU time for {BATCH} pictures"
        yield typical(f"mobilenet.{pixels}.{name.replace(' ', '.')}.time", times, "ratio", note=note)
    top = rows[SIZES[-1], resnet.name]
    share = networks.parse(top.spec).multiply_adds / networks.parse(resnet.spec).multiply_adds
    factors = [each / share for each in ratios(top.step_ms, resnet.step_ms)]
    note = f"relative to ResNet18 at 224 pixels, whose step takes {median(resnet.step_ms):.0f} ms"
    yield typical("mobilenet.per_multiply_add", factors, "ratio", note=note)


def memory_figures() -> Iterator[Figure]:
    together_mb, trainer_mb = _device_mb()
    note = f"resident in an agent and its children, through one round of fine-tuning; {PICTURES} pictures of 640x480"
    yield measured("mobilenet.device.memory", together_mb, "MB", MAX_MB, note, digits=0)
    network = networks.parse(SPEC.format(MOBILENET_V2.pixels))
    predicted_mb = peak_bytes(network, (Precision(8, 8),), Method.parse(METHOD), BATCH) / 1e6
    note = f"{MOBILENET_V2.pixels} pixels; predicted {predicted_mb:.0f} MB without pictures"
    yield measured("mobilenet.trainer.memory", trainer_mb, "MB", note=note, digits=0)


def _device_mb() -> tuple[float, float]:
    """Let one device fine-tune the top rung. Return the peak of all its processes together, and of its trainer."""
    together_mb = list[float]()
    trainer_mb = list[float]()
    settings = {"start": MOBILENET_V2.source.repository}
    job = {"training_passes": PASSES}
    with (
        console.status("") as status,
        PhotoFleet(scratch() / "fleet", lambda doing: status.update(shown(doing)), job, settings) as fleet,
    ):
        pictures = found_in(picture_folder(PICTURES))
        agent = psutil.Process(fleet.join("device", pictures, torch=False).pid)

        def has_trained() -> bool:
            for _ in range(round(1 / SAMPLE_S)):
                with suppress(psutil.Error, OSError, ValueError):  # a child has just ended
                    own = agent.cmdline()  # until a new child has its own, it shows the agent's memory
                    children = [each for each in agent.children(recursive=True) if each.cmdline() != own]
                    together_mb.append(sum(each.memory_info().rss for each in (agent, *children)) / 1e6)
                    trainers = (each for each in children if "bitfleet.edge.training.engine.trainer" in each.cmdline())
                    trainer_mb.extend(resident_peak_mb(each.pid) for each in trainers)
                time.sleep(SAMPLE_S)
            return any(each["loss"] for each in fleet.api.every("/api/v1/updates"))

        fleet.until(has_trained, "the device has fine-tuned", fleet.start_within_s, SAMPLE_S)
    return max(together_mb), max(trainer_mb)
