"""Part of `scripts/bench/training`: the time and memory that fine-tuning takes on the default rungs of ResNet18."""

from collections.abc import Iterator
from dataclasses import replace
from statistics import median
from typing import Final

from evidence import Figure, measured, typical

from bench.harness import ratios
from bench.training_mobilenet import BATCH, METHOD, RESNET
from bench.training_steps import BASELINE, Row, measure
from bench.training_tasks import Case, cost_of

RUNGS: Final = {"W8A8": ("W8A8", 224), "W4A4@96": ("W4A4", 96)}
"""The precision and the pixels of the top rung, and of the one that most benchmarks use."""
CENTRES: Final = f"{METHOD}+centres"
PICTURES: Final = 100


def step_figures(repeats: int) -> Iterator[Figure]:
    for rung, (precision, pixels) in RUNGS.items():
        spec = RESNET.format(pixels)
        engine = Row(f"engine {precision}", spec, METHOD)
        centres = Row(engine.name, spec, CENTRES)
        plain = Row(BASELINE, spec, METHOD)
        measure([engine, centres, plain], BATCH, repeats)
        yield typical(f"tuning.{rung}.sample", [each / BATCH for each in engine.step_ms], "ms", note="of CPU time")
        note = f"which takes {median(plain.step_ms) / BATCH:.1f} ms"
        yield typical(f"tuning.{rung}.over_torch", ratios(engine.step_ms, plain.step_ms), "ratio", note=note)
        shares = ratios(centres.step_ms, engine.step_ms)
        yield typical(f"tuning.{rung}.centres.time", shares, "ratio", note="of a step that trains all weights")
        yield from _memory_figures(rung, Case(spec, precision, METHOD, PICTURES, batch=BATCH))


def _memory_figures(rung: str, case: Case) -> Iterator[Figure]:
    for name, method in (("all", METHOD), ("centres", CENTRES)):
        peak_mb = cost_of(replace(case, method=method), engine=True).peak_mb
        yield measured(f"tuning.{rung}.{name}.memory", peak_mb, "MB", note=f"with {PICTURES} pictures", digits=0)
