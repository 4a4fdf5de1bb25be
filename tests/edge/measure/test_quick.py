"""The cost of one inference on this machine: latency is measured, and energy is labelled as modelled."""

import time
from pathlib import Path

import numpy as np
import pytest
from support.commands.edge_support import export, slot_of
from support.inputs.measure_support import IDLE_MW, WORK_MW, BoardMeter

from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.inference.session import Pictures
from bitfleet.edge.measure.meters.base import Accuracy, Energy, ModelledMeter, Span
from bitfleet.edge.measure.meters.views import DELAYS, AboveIdle
from bitfleet.edge.measure.pictures import pictures_for
from bitfleet.edge.measure.quick import MIN_RUNS, measure_pictures, with_energy
from bitfleet.edge.system.board import work_mj
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.wire.messages import EnergySource


def test_cost_is_a_measured_latency_and_a_modelled_energy(tmp_path: Path) -> None:
    runtime, meter = Runtime(tmp_path), ModelledMeter()
    data = export()
    runtime.install(data, slot_of(data))
    cost = measure_pictures(runtime.infer, pictures_for(slot_of(data).network.input_shape), meter).of("W8A8")
    assert cost.precision == "W8A8"
    assert 0 < cost.latency_ms < 1000
    assert cost.source is EnergySource.MODELLED
    assert 0 < cost.energy_mj < 2 * work_mj(cost.latency_ms / 1e3)
    assert meter.description.accuracy is Accuracy.MODEL


def test_time_spent_waiting_takes_no_energy() -> None:
    cost = measure_pictures(lambda _: time.sleep(0.01), pictures_for((1, 8, 8)), ModelledMeter())
    assert cost.energy_mj < work_mj(0.01) / 2


def test_single_pictures_are_timed_several_times() -> None:
    shapes = []

    def infer(pictures_NCHW: Pictures) -> Float32:
        shapes.append(pictures_NCHW.shape)
        return np.zeros((1, 10), np.float32)

    measure_pictures(infer, pictures_for((1, 8, 8)), ModelledMeter())
    assert set(shapes) == {(1, 1, 8, 8)}
    assert len(shapes) >= MIN_RUNS


def test_the_given_pictures_take_turns() -> None:
    seen = set()
    measure_pictures(lambda picture: seen.add(picture.item()), np.arange(3).reshape(3, 1, 1, 1), ModelledMeter())
    assert seen == {0, 1, 2}


@pytest.mark.scenario
def test_pictures_and_tasks_are_measured_above_idle() -> None:
    board = BoardMeter()
    meter = AboveIdle(board)
    assert _task(board, meter, DELAYS) == Energy(7.0, EnergySource.MODELLED), "idle power is not known yet"
    cost = with_energy(board.run, 10.0, 10.0, meter)
    assert (cost.source, cost.note) == (EnergySource.MEASURED, "")
    assert cost.energy_mj / cost.total_mj == pytest.approx(WORK_MW / (IDLE_MW + WORK_MW))
    assert _task(board, meter, DELAYS) == Energy(DELAYS * WORK_MW, EnergySource.MEASURED)
    assert _task(board, meter, 1) == Energy(7.0, EnergySource.MODELLED), "too short for the meter"


def _task(board: BoardMeter, meter: AboveIdle, seconds: int) -> Energy:
    span = Span(meter)
    board.is_busy = True
    for _ in range(seconds - 1):
        board.read()
    energy = span.end(7.0)
    board.is_busy = False
    return energy
