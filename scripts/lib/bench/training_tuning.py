"""Part of `scripts/bench/training`: the time of a sample when ResNet18's default rungs are fine-tuned."""

from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Final

from bitfleet.machine.evidence import Figure, typical

from bench.harness import ratios
from bench.training_mobilenet import BATCH, METHOD, RESNET
from bench.training_steps import BASELINE, Row, measure

RUNGS: Final = {"W8A8": ("W8A8", 224), "W4A4@96": ("W4A4", 96)}
"""The precision and the pixels of the top rung, and of the one that most benchmarks use."""


def step_figures(repeats: int, release: Path | None) -> Iterator[Figure]:
    for rung, (precision, pixels) in RUNGS.items():
        spec = RESNET.format(pixels)
        engine = Row(f"engine {precision}", spec, METHOD)
        others = {"torch": Row(BASELINE, spec, METHOD)}
        if release:
            others["release"] = Row(engine.name, spec, METHOD, release=release)
        measure([engine, *others.values()], BATCH, repeats)
        yield typical(f"tuning.{rung}.sample", [each / BATCH for each in engine.step_ms], "ms", note="of CPU time")
        for name, other in others.items():
            note = f"which takes {median(other.step_ms) / BATCH:.1f} ms"
            yield typical(f"tuning.{rung}.over_{name}", ratios(engine.step_ms, other.step_ms), "ratio", note=note)
