"""A meter built on a sensor polls it regularly and on each read, and reopens it after a failure."""

import time
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest
from support.contracts.meter_contract import MeterContract, Rig
from support.servers.mqtt_client import eventually

from bitfleet.edge.measure.meters.base import Accuracy, Description, MeterError, Reading
from bitfleet.edge.measure.meters.sampled import PowerMeter


@dataclass
class ScriptedSensor:
    """A sensor that returns scripted values, and counts the calls to it."""

    says: list[float | Exception] = field(default_factory=list)
    always: float | Exception = 5000.0
    rate_hz: float = 0.001  # the thread sleeps for 15 minutes, so only reads poll the sensor
    max_mw: float = 20_000.0
    opened: int = 0
    asked: int = 0

    @property
    def description(self) -> Description:
        return Description("lamp", Accuracy.RAIL, 1.0, self.rate_hz, "a lamp")

    def open(self) -> None:
        self.opened += 1

    def read(self) -> float:
        self.asked += 1
        said = self.says.pop(0) if self.says else self.always
        if isinstance(said, Exception):
            raise said
        return said

    def close(self) -> None:
        pass


class TestContract(MeterContract):
    @pytest.fixture
    def rig(self) -> Rig:
        lamp = ScriptedSensor()
        return Rig(
            lambda: PowerMeter(lamp),
            lambda: setattr(lamp, "always", RuntimeError("meter lamp fell down")),  # a library may raise anything
            lambda: setattr(lamp, "always", 5000.0),
        )


def clock(*times_s: float) -> Iterator[float]:
    """Return each time twice, for the start and the end of a poll."""
    for time_s in times_s:
        yield time_s
        yield time_s


def test_its_thread_polls_at_its_rate():
    lamp = ScriptedSensor(rate_hz=10.0)
    with PowerMeter(lamp) as meter:
        began = meter.read()
        began_s = time.monotonic()
        time.sleep(1.0)
        asked, ended = lamp.asked, meter.read()
        lasted_s = time.monotonic() - began_s
    assert 5 <= asked <= 13
    assert ended.total_mj - began.total_mj == pytest.approx(5000.0 * lasted_s, rel=0.05)


def test_each_reading_takes_its_own_sample():
    times = clock(0.0, 1.0, 4.0)
    meter = PowerMeter(ScriptedSensor([1000.0, 3000.0, 1000.0]), monotonic=lambda: next(times))
    assert [meter.read().total_mj for _ in range(3)] == [0.0, 2000.0, 8000.0]


def test_a_sample_is_timed_at_the_middle_of_its_poll():
    times = iter([0.0, 2.0, 4.0, 8.0])
    meter = PowerMeter(ScriptedSensor([1000.0, 1000.0]), monotonic=lambda: next(times))
    meter.read()
    assert meter.read().total_mj == 1000.0 * (6.0 - 1.0)


@pytest.mark.parametrize("failure", [OSError("bus"), ValueError("'x' is no number"), MeterError("gone"), 0.0, 1e9])
def test_a_failure_is_a_meter_error_and_the_sensor_is_opened_again(failure: float | Exception):
    lamp = ScriptedSensor([5000.0, failure])
    meter = PowerMeter(lamp)
    meter.read()
    with pytest.raises(MeterError, match=r"meter lamp|gone"):
        meter.read()
    assert lamp.opened == 1
    assert meter.read() == Reading(0.0, 1)
    assert lamp.opened == 2


def test_the_thread_finds_a_sensor_that_comes_back_by_itself():
    lamp = ScriptedSensor(rate_hz=100.0)
    with PowerMeter(lamp) as meter:
        lamp.always = OSError("bus")
        eventually(lambda: not meter._open, "the failure to be noticed")
        lamp.always = 5000.0
        eventually(lambda: meter._open, "the sensor to be opened again")
        assert meter.read().holes == 1


def test_a_failing_sensor_is_not_hammered():
    lamp = ScriptedSensor(rate_hz=100.0)
    with PowerMeter(lamp) as meter:
        lamp.always = OSError("bus")
        eventually(lambda: not meter._open, "the failure to be noticed")
        asked = lamp.asked
        time.sleep(0.3)
        assert lamp.asked - asked <= 1


def test_an_exception_without_a_message_is_reported_by_type():
    meter = PowerMeter(ScriptedSensor([ZeroDivisionError()]))
    with pytest.raises(MeterError, match="meter lamp: ZeroDivisionError"):
        meter.read()


def test_a_meter_that_nobody_reads_is_sampled_less_and_less():
    meter = PowerMeter(ScriptedSensor(rate_hz=5.0))
    times_s = [0.0]
    while times_s[-1] < 3600:
        times_s.append(times_s[-1] + meter._pause_s(times_s[-1]))
    assert times_s[10] == pytest.approx(2.0)
    assert len(times_s) < 200
