"""A quick single-picture measurement after installing a model, for the birth message. `run` is more thorough."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import numpy as np

from edge.inference.runtime import Runtime
from edge.inference.session import Pictures
from edge.machine.board import work_mj
from edge.machine.stopwatch import MS_PER_S, NS_PER_MS
from edge.meters.base import Meter, Span
from protocol.model.architecture import Shape
from protocol.model.precision import Float32
from protocol.wire.messages import Cost

WARM_UP_RUNS: Final = 5
RUNS: Final = 50
PATIENCE_S: Final = 3.0
"""Stops early on a slow board with a wide network, where latency varies relatively little."""
MIN_RUNS: Final = 5


@dataclass(frozen=True, slots=True)
class Latency:
    """Percentiles over `runs` inferences of one picture, in milliseconds, and their median processor time."""

    p50_ms: float
    p90_ms: float
    p99_ms: float
    runs: int
    processor_ms: float = 0.0


def measure_latency(infer: Callable[[Pictures], Float32], input_shape: Shape) -> Latency:
    """Time `infer`, which takes uint8[1, C, H, W], on one random picture at a time."""
    picture_1CHW = np.random.default_rng(0).integers(0, 256, (1, *input_shape), dtype=np.uint8)
    for _ in range(WARM_UP_RUNS):
        infer(picture_1CHW)
    durations_ns, processor_ns = list[int](), list[int]()
    give_up_at_ns = time.perf_counter_ns() + int(PATIENCE_S * 1e9)
    while len(durations_ns) < RUNS:
        started_ns = time.perf_counter_ns()
        if started_ns > give_up_at_ns and len(durations_ns) >= MIN_RUNS:
            break
        spent_ns = time.process_time_ns()
        infer(picture_1CHW)
        processor_ns.append(time.process_time_ns() - spent_ns)
        durations_ns.append(time.perf_counter_ns() - started_ns)
    p50, p90, p99 = np.percentile(np.array(durations_ns) / NS_PER_MS, (50, 90, 99)).tolist()
    return Latency(p50, p90, p99, len(durations_ns), float(np.median(processor_ns)) / NS_PER_MS)


def measure_cost(runtime: Runtime, meter: Meter) -> Cost:
    """Latency and energy of one inference with the current model. Raises NoModel if none is installed."""
    slot = runtime.require_current()
    return cost_of(runtime.infer, slot.network.input_shape, slot.precision, meter)


def cost_of(infer: Callable[[Pictures], Float32], input_shape: Shape, precision: str, meter: Meter) -> Cost:
    span = Span(meter)
    latency = measure_latency(infer, input_shape)
    inferences = latency.runs + WARM_UP_RUNS
    energy = span.end(inferences * work_mj(latency.processor_ms / MS_PER_S))  # waiting for a core costs nothing
    return Cost(precision, latency.p50_ms, energy.mj / inferences, energy.source)
