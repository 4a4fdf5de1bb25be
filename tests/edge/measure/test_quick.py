"""The cost of one inference on this machine: latency is measured, and energy is labelled as modelled."""

import time
from pathlib import Path

import numpy as np
from support.commands.edge_support import export, slot_of

from edge.inference.runtime import Runtime
from edge.inference.session import Pictures
from edge.machine.board import work_mj
from edge.measure.quick import MIN_RUNS, measure_cost, measure_latency
from edge.meters.base import Accuracy, ModelledMeter
from protocol.model.precision import Float32
from protocol.wire.messages import EnergySource


def test_cost_is_a_measured_latency_and_a_modelled_energy(tmp_path: Path) -> None:
    runtime, meter = Runtime(tmp_path), ModelledMeter()
    data = export()
    runtime.install(data, slot_of(data))
    cost = measure_cost(runtime, meter)
    assert cost.precision == "W8A8"
    assert 0 < cost.latency_ms < 1000
    assert cost.source is EnergySource.MODELLED
    assert 0 < cost.energy_mj < 2 * work_mj(cost.latency_ms / 1e3)
    assert meter.description.accuracy is Accuracy.MODEL


def test_time_spent_waiting_takes_no_energy() -> None:
    latency = measure_latency(lambda _: time.sleep(0.01), (1, 8, 8))
    assert latency.processor_ms < latency.p50_ms / 2


def test_percentiles_are_in_order_and_of_single_pictures() -> None:
    shapes = []

    def infer(pictures_NCHW: Pictures) -> Float32:
        shapes.append(pictures_NCHW.shape)
        return np.zeros((1, 10), np.float32)

    latency = measure_latency(infer, (1, 8, 8))
    assert set(shapes) == {(1, 1, 8, 8)}
    assert latency.p50_ms <= latency.p90_ms <= latency.p99_ms
    assert latency.runs >= MIN_RUNS
