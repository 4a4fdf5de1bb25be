"""Each gate is one rule."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest

from bitfleet.common.hours import Hours
from bitfleet.edge.agent.gates import (
    CRASHES,
    SAFE_MODE_S,
    SHORT_LIFE_S,
    WINDOW_S,
    CrashLoop,
    QuietHoursGate,
    TemperatureGate,
    first_closed,
)
from bitfleet.edge.storage.journal import GATED, Journal, Lifecycle
from bitfleet.edge.system.board import read_temperature_c
from bitfleet.protocol.wire.messages import DeclineReason

pytestmark = pytest.mark.quick


def test_quiet_hours_close_the_gate_until_they_end() -> None:
    def at(hour: int, minute: int) -> QuietHoursGate:
        return QuietHoursGate(Hours.parse("22:00-06:30"), lambda: datetime(2025, 6, 1, hour, minute, tzinfo=UTC))

    assert at(12, 0).check() is None
    closed = at(23, 0).check()
    assert closed is not None
    assert closed.reason is DeclineReason.SLEEPING
    assert closed.retry_after_s == 7.5 * 3600
    closed = at(6, 0).check()
    assert closed is not None
    assert closed.retry_after_s == 1800


@pytest.mark.parametrize(("now_c", "is_open"), [(None, True), (79.9, True), (80.0, True), (80.1, False)])
def test_heat_closes_the_gate_and_a_missing_sensor_does_not(now_c: float | None, is_open: bool) -> None:
    closed = TemperatureGate(80.0, lambda: now_c).check()
    assert (closed is None) is is_open
    assert closed is None or "80 °C" in closed.detail


def test_the_first_closed_gate_counts() -> None:
    gates = [TemperatureGate(80.0, lambda now_c=now_c: now_c) for now_c in (50.0, 90.0, 99.0)]
    closed = first_closed(gates)
    assert closed is not None
    assert "90 °C" in closed.detail
    assert closed.state in GATED
    assert first_closed(gates[:1]) is None


def test_this_machines_sensors_can_be_read_or_are_absent() -> None:
    value = read_temperature_c()
    assert value is None or -50 < value < 200


def write_sensor(devices: Path, name: str, text: str) -> None:
    path = devices / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@contextmanager
def switched_off(path: Path) -> Iterator[None]:
    """A file whose reads fail with EAGAIN, like thermal zones of a Jetson Orin Nano. It is an empty pipe."""
    path.parent.mkdir(parents=True)
    os.mkfifo(path)
    end = os.open(path, os.O_RDWR)
    try:
        yield
    finally:
        os.close(end)


def test_a_failing_sensor_loses_only_its_own_reading(tmp_path: Path) -> None:
    write_sensor(tmp_path, "thermal/thermal_zone0/temp", "61500\n")
    write_sensor(tmp_path, "thermal/thermal_zone2/temp", "not a number\n")
    with switched_off(tmp_path / "thermal/thermal_zone1/temp"):
        assert read_temperature_c(tmp_path) == 61.5


@pytest.mark.parametrize(("chip", "expected"), [("coretemp", 30), ("k10temp", 30), ("cpu_thermal", 30), ("nvme", 45)])
def test_other_sensors_than_the_processors_do_not_count(tmp_path: Path, chip: str, expected: int) -> None:
    for at, (name, value) in enumerate([(chip, "30000"), ("nct6776", "109000"), ("amdgpu", "95000")]):
        write_sensor(tmp_path, f"hwmon/hwmon{at}/name", name)
        write_sensor(tmp_path, f"hwmon/hwmon{at}/temp1_input", value)
    write_sensor(tmp_path, "thermal/thermal_zone0/type", "acpitz")
    write_sensor(tmp_path, "thermal/thermal_zone0/temp", "45000")
    assert read_temperature_c(tmp_path) == expected


def test_if_no_sensor_answers_there_is_no_temperature(tmp_path: Path) -> None:
    assert read_temperature_c(tmp_path) is None
    with switched_off(tmp_path / "hwmon/hwmon0/temp1_input"):
        assert read_temperature_c(tmp_path) is None


@dataclass
class Machine:
    """A device that starts and crashes, with clocks that the test controls."""

    folder: Path
    now_s: float = 1e9
    boot: str = "first"

    def start(self) -> CrashLoop:
        journal, _ = Journal.open(self.folder / "journal")
        return CrashLoop(journal, lambda: self.now_s, lambda: self.now_s, lambda: self.boot)

    def crash_after(self, seconds: float) -> None:
        loop = self.start()
        loop.__enter__()  # never exited, since the process is gone
        self.now_s += seconds
        loop.check()


def test_five_short_lives_in_a_row_mean_safe_mode(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    for _ in range(CRASHES):
        machine.crash_after(5)
    with machine.start() as loop:
        closed = loop.check()
        assert closed is not None
        assert closed.state is Lifecycle.SAFE_MODE
        assert closed.retry_after_s == SAFE_MODE_S


def test_safe_mode_ends_when_a_start_has_lived_long_enough(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    for _ in range(CRASHES):
        machine.crash_after(5)
    with machine.start() as loop:
        assert loop.check() is not None
        machine.now_s += SAFE_MODE_S
        assert loop.check() is None
    with machine.start() as loop:
        assert loop.check() is None


def test_a_crash_in_safe_mode_leads_back_to_it(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    for _ in range(CRASHES + 1):
        machine.crash_after(5)
    with machine.start() as loop:
        assert loop.check() is not None


@pytest.mark.parametrize(
    ("lived_s", "apart_s"), [(SHORT_LIFE_S, 0.0), (5.0, WINDOW_S)], ids=["long lives", "far apart"]
)
def test_other_exits_are_not_a_crash_loop(tmp_path: Path, lived_s: float, apart_s: float) -> None:
    machine = Machine(tmp_path)
    for _ in range(3 * CRASHES):
        machine.crash_after(lived_s)
        machine.now_s += apart_s
    with machine.start() as loop:
        assert loop.check() is None


def test_power_cuts_are_not_crashes(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    for number in range(2 * CRASHES):
        machine.crash_after(5)
        machine.boot = str(number)
    with machine.start() as loop:
        assert loop.check() is None


def test_clean_stops_are_not_crashes(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    for _ in range(3 * CRASHES):
        with machine.start() as loop:
            assert loop.check() is None
