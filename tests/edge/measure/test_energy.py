"""The energy of a call, from a meter that reads more while a subject runs."""

from statistics import fmean
from typing import Self

import pytest
from support.commands.edge_support import export
from support.inputs.measure_support import FACTS, IDLE_MW, SENSOR, WORK_MW, BoardMeter

from bitfleet.edge.commands.measuring import for_meter, plan_of
from bitfleet.edge.measure.document import Plan
from bitfleet.edge.measure.meters.base import DESCRIPTION, Accuracy, Description
from bitfleet.edge.measure.meters.power import idle_power
from bitfleet.edge.measure.per_call import MIN_READINGS, Baseline, WindowEnergy, baseline_of, energy_of
from bitfleet.edge.measure.run import measure, steps_of
from bitfleet.edge.measure.subject import ModelFile
from bitfleet.edge.system.board import processor
from bitfleet.protocol.costs.boards import idle_watts
from bitfleet.protocol.wire.messages import EnergySource


class Busy:
    """A subject that loads the board while it runs."""

    facts = FACTS
    load_ms = first_call_ms = 0.0

    def __init__(self, meter: BoardMeter) -> None:
        self.run = meter.run

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass


@pytest.mark.scenario
def test_net_energy_is_that_of_the_work_and_gross_that_of_the_board() -> None:
    plan = Plan(windows=2, window_s=1.0, warm_up_s=0.1, baseline_s=1.0)
    meter = BoardMeter()
    assert steps_of(plan, 1, meter) == 5
    found = measure([Busy(meter)], meter, plan)
    (one,) = found.subjects
    assert found.baseline.idle_mw == pytest.approx(IDLE_MW)
    call_s = fmean(window.wall_s / window.calls for window in one.windows)
    assert one.energy.source is EnergySource.MEASURED
    assert one.energy.net_mj == pytest.approx(WORK_MW * call_s)
    assert one.energy.gross_mj == pytest.approx((IDLE_MW + WORK_MW) * call_s)


def test_a_meter_that_does_not_answer_falls_back_to_the_model_with_a_note() -> None:
    found = measure([ModelFile(export(), "w8.onnx", 1)], BoardMeter(is_broken=True), Plan(3, 0.05, 0.1, 0.05))
    (one,) = found.subjects
    assert found.baseline is not None
    assert "interrupted" in found.baseline.note
    assert one.energy is not None
    assert (one.energy.source, one.energy.net_mj) == (EnergySource.MODELLED, one.latency.modelled_mj)
    assert "gave fewer than 5 readings" in one.energy.note


def _window(watts: float, readings: int = 20) -> WindowEnergy:
    """A hundred calls in ten seconds."""
    return WindowEnergy(10_000 * watts, EnergySource.MEASURED, 100, 10.0, (1000 * watts,) * readings)


def test_by_hand() -> None:
    """31 J in 10 s, minus 2 W at idle, leaves 11 J for a hundred calls."""
    energy = energy_of([_window(3.0), _window(3.1), _window(3.2)], 7.0, SENSOR, baseline_of(1980.0, 2020.0))
    assert (energy.net_mj, energy.gross_mj, energy.note) == (110.0, 310.0, "")
    assert (energy.low_mj, energy.high_mj) == (100.0, 120.0)


def test_idle_power_that_moved_makes_the_figure_rough() -> None:
    baseline = baseline_of(1800.0, 2200.0)
    assert "1800 mW before and 2200 mW after: expected within 5%" in baseline.note
    energy = energy_of([_window(3.0)], 7.0, SENSOR, baseline)
    assert (energy.source, energy.net_mj, energy.error) == (EnergySource.MEASURED, 100.0, 0.2)
    assert energy.note.startswith("rough, ±20%")


def test_windows_that_are_too_short_give_a_modelled_figure_and_the_length_needed() -> None:
    plug = Description("plug", Accuracy.WALL, 1.0, 1.0, "the mains")
    energy = energy_of([_window(3.0, readings=2)] * 2, 7.0, plug, Baseline(2000.0, 2000.0, ""))
    assert (energy.source, energy.net_mj) == (EnergySource.MODELLED, 7.0)
    assert energy.note.endswith("fewer than 5 readings at work; use --seconds 30")


@pytest.mark.parametrize(("accuracy", "rate_hz", "late_s"), [(Accuracy.WALL, 1, 3), (Accuracy.RAIL, 5, 0.2)])
def test_the_default_windows_hold_enough_readings(accuracy: Accuracy, rate_hz: float, late_s: float) -> None:
    meter = Description("meter", accuracy, 1.0, rate_hz, "")
    plan = for_meter(plan_of(None, None, 1, quick=False), meter, quick=False, keeps_windows=False)
    assert plan.windows * (plan.window_s - late_s) * rate_hz >= MIN_READINGS
    assert 2 * (plan.baseline_s - late_s) * rate_hz >= MIN_READINGS


def test_interrupted_windows_are_left_out_and_never_mixed_in() -> None:
    windows = [_window(3.0), _window(0.001, readings=0), _window(3.0)]
    energy = energy_of(windows, 7.0, SENSOR, Baseline(2000.0, 2000.0, ""))
    assert (energy.source, energy.net_mj, energy.high_mj) == (EnergySource.MEASURED, 100.0, 100.0)


def test_a_modelled_total_adds_the_idle_power_of_such_a_board() -> None:
    energy = energy_of([_window(3.0, readings=0)], 7.0, DESCRIPTION, None)
    assert (energy.source, energy.net_mj, energy.note) == (EnergySource.MODELLED, 7.0, "")
    assert energy.gross_mj == pytest.approx(7.0 + 100 * idle_watts(processor()))


def test_a_broken_meter_has_no_idle_power() -> None:
    assert idle_power(BoardMeter(is_broken=True), 0.6) is None
