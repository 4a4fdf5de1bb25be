"""The energy of a call, from a meter that integrates power over real time and reads more while the CPU works."""

import time
from statistics import median

import pytest
from support.commands.edge_support import export

from edge.measure.document import Plan
from edge.measure.per_call import Baseline, WindowEnergy, baseline_of, energy_of, idle_power_mw
from edge.measure.run import measure, steps_of
from edge.measure.subject import ModelFile
from edge.meters.base import DESCRIPTION, Accuracy, Description, MeterError, Passive, Reading
from protocol.wire.messages import EnergySource

IDLE_MW, WORK_MW = 2000.0, 3000.0
SENSOR = Description("clock", Accuracy.RAIL, 1.0, 1000.0, "the whole board")


class ClockMeter(Passive):
    """A 2 W board that draws 3 W more while this process works, so the correct reading is known."""

    description = SENSOR

    def __init__(self, broken: bool = False, work_mw: float = WORK_MW) -> None:
        self.broken = broken
        self.work_mw = work_mw
        self.worked_s = list[float]()
        """Processor time at every reading."""

    def read(self) -> Reading:
        if self.broken:
            raise MeterError("meter clock: no answer")
        self.worked_s.append(time.process_time())
        return Reading(IDLE_MW * time.perf_counter() + self.work_mw * self.worked_s[-1])


def test_net_energy_is_that_of_the_work_and_gross_that_of_the_board() -> None:
    plan = Plan(windows=4, window_s=0.3, warm_up_s=0.5, baseline_s=0.3)
    assert steps_of(plan, 1, ClockMeter()) == 7
    meter = ClockMeter()
    found = measure([ModelFile(export(), "w8.onnx", 1)], meter, plan)
    (one,) = found.subjects
    assert found.baseline is not None
    assert found.baseline.idle_mw == pytest.approx(IDLE_MW, rel=0.02)
    assert one.energy is not None
    assert one.latency is not None
    assert one.energy.source is EnergySource.MEASURED
    _, *windows_s, _ = zip(meter.worked_s[::2], meter.worked_s[1::2], strict=True)  # idle before and after
    worked_s = [(windows_s[each.turn][1] - windows_s[each.turn][0]) / each.calls for each in one.counted]
    assert one.energy.net_mj == pytest.approx(WORK_MW * median(worked_s), rel=0.05)
    assert one.energy.gross_mj is not None
    assert one.energy.gross_mj > one.energy.net_mj + IDLE_MW * one.latency.p50_ms / 1e3 * 0.8
    assert one.energy.low_mj <= one.energy.net_mj <= one.energy.high_mj


def test_a_meter_that_does_not_answer_falls_back_to_the_model_with_a_note() -> None:
    found = measure([ModelFile(export(), "w8.onnx", 1)], ClockMeter(broken=True), Plan(3, 0.05, 0.1, 0.05))
    (one,) = found.subjects
    assert found.baseline is not None
    assert "interrupted" in found.baseline.note
    assert one.energy is not None
    assert (one.energy.source, one.energy.net_mj) == (EnergySource.MODELLED, one.latency.modelled_mj)
    assert "interrupted in every window" in one.energy.note


def _window(gross_mj: float, wall_s: float = 10.0, source: EnergySource = EnergySource.MEASURED) -> WindowEnergy:
    return WindowEnergy(gross_mj, source, 100, wall_s)


def test_by_hand() -> None:
    """30 J in 10 s, minus 2 W at idle, leaves 10 J for a hundred calls."""
    baseline = baseline_of(1980.0, 2020.0)
    energy = energy_of([_window(30_000), _window(31_000), _window(32_000)], 7.0, SENSOR, baseline)
    assert (energy.net_mj, energy.gross_mj) == (110.0, 310.0)
    assert (energy.low_mj, energy.high_mj) == (100.0, 120.0)


def test_idle_power_that_moved_by_more_than_5_percent_leaves_no_net() -> None:
    baseline = baseline_of(2000.0, 2120.0)
    assert baseline.idle_mw is None
    assert "2000 mW before and 2120 mW after: expected within 5%" in baseline.note
    energy = energy_of([_window(30_000)], 7.0, SENSOR, baseline)
    assert (energy.net_mj, energy.gross_mj, energy.note) == (None, 300.0, baseline.note)
    assert baseline_of(2000.0, 2090.0).idle_mw == 2045.0


def test_a_window_with_too_few_readings_is_unresolved_and_gives_the_length_needed() -> None:
    slow = Description("plug", Accuracy.WALL, 1.0, 2.0, "the mains")
    energy = energy_of([_window(30_000)], 7.0, slow, Baseline(2000.0, 2000.0, ""))
    assert (energy.net_mj, energy.gross_mj) == (None, None)
    assert energy.note == (
        "not resolvable: a window of 10.0 s holds 20 readings of plug; expected 100, which --seconds 50 gives"
    )


def test_interrupted_windows_are_left_out_and_never_mixed_in() -> None:
    windows = [_window(30_000), _window(5.0, source=EnergySource.MODELLED), _window(30_000)]
    energy = energy_of(windows, 7.0, SENSOR, Baseline(2000.0, 2000.0, ""))
    assert (energy.source, energy.net_mj, energy.high_mj) == (EnergySource.MEASURED, 100.0, 100.0)


def test_a_model_has_no_idle_device() -> None:
    energy = energy_of([_window(5.0, source=EnergySource.MODELLED)], 7.0, DESCRIPTION, None)
    assert (energy.source, energy.net_mj, energy.gross_mj, energy.note) == (EnergySource.MODELLED, 7.0, 7.0, "")


def test_idle_power_is_energy_over_the_time_that_really_passed() -> None:
    meter = ClockMeter(work_mw=0.0)  # other tests' threads may still be at work
    assert idle_power_mw(meter, 0.2) == pytest.approx(IDLE_MW, rel=0.05)
    assert idle_power_mw(ClockMeter(broken=True), 0.01) is None
