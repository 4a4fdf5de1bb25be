"""Record the samples of a board's meter, for a trace."""

import time
from collections.abc import Callable, Iterator
from typing import Final

from bitfleet.edge.measure.meters.base import MeterError
from bitfleet.edge.measure.meters.choose import DIRECT, parse_meter
from bitfleet.edge.measure.meters.replay import Sample
from bitfleet.edge.measure.meters.sampled import PowerMeter, Sensor

DIGITS: Final = 6
"""Rounds times to microseconds and power to nanowatts, which is finer than any supported clock or sensor."""


def power_sensor(spec: str) -> Sensor[float]:
    """Return the first power sensor that matches the setting.

    Raises MeterError if there is none, and ValueError for an invalid setting.
    """
    problems = []
    for find in parse_meter(spec, DIRECT):
        try:
            meter = find()
        except MeterError as error:
            problems.append(str(error))
            continue
        if isinstance(meter, PowerMeter):
            return meter.sensor
        problems.append(f"meter {meter.description.name}: does not report power, so it cannot be recorded")
    raise MeterError("; ".join(problems))


def record(
    sensor: Sensor[float],
    *,
    monotonic: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> Iterator[Sample]:
    """Sample the sensor at its rate forever. A failure is recorded as a sample, and the sensor is then reopened.

    Raises MeterError if the first reading fails.
    """
    dated = _DatedSensor(sensor, monotonic)
    period_s = 1.0 / sensor.description.rate_hz
    began_s = monotonic()
    number = 0
    try:
        while True:
            sample = dated.sample()
            if sample.mw is None and number == 0:
                raise MeterError(sample.error)
            yield sample
            number += 1
            sleep(max(0.0, began_s + number * period_s - monotonic()))
    finally:
        sensor.close()


class _DatedSensor:
    """A sensor whose timestamps are relative to its first sample."""

    def __init__(self, sensor: Sensor[float], monotonic: Callable[[], float]) -> None:
        self._sensor = sensor
        self._monotonic = monotonic
        self._open = False
        self._first_s = -1.0

    def sample(self) -> Sample:
        try:
            if not self._open:
                self._sensor.open()
                self._open = True
            asked_s = self._monotonic()
            mw = self._sensor.read()
        except (MeterError, OSError, ValueError) as error:
            self._sensor.close()
            self._open = False
            return Sample(self._since_first(self._monotonic()), error=str(error))
        return Sample(self._since_first((asked_s + self._monotonic()) / 2), round(mw, DIGITS))

    def _since_first(self, at_s: float) -> float:
        if self._first_s < 0.0:
            self._first_s = at_s
        return round(at_s - self._first_s, DIGITS)
