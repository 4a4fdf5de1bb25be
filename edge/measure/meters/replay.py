"""Traces of energy meters: recorded samples of a board's meter (`record`), and a meter that replays them.

A trace is a JSON Lines file: a header, followed by samples such as `{"t_s": 0.2, "mw": 5321.0}`, or `{"t_s": 0.3,
"error": "…"}` if the sensor failed. Times are seconds since the first sample, in increasing order.
"""

import json
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Self, TypeGuard

from bitfleet.common.text_files import NotText, text_of
from bitfleet.edge.measure.meters.base import Accuracy, Coverage, Description, MeterError, Passive, Reading
from bitfleet.edge.measure.meters.sampled import MAX_GAP_PERIODS, Trapezoid

VERSION: Final = 1
UNREADABLE: Final = (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError)
"""Exceptions that reading fields from arbitrary JSON can raise."""
NAME: Final = "replay"


@dataclass(frozen=True, slots=True)
class Header:
    """Origin of a trace, and the upper limit of its samples.

    `recorded` is a time as ISO 8601, or "by hand" for a trace that was not recorded.
    """

    meter: Description
    max_mw: float
    board: str
    recorded: str
    versions: dict[str, str] = field(default_factory=dict)
    note: str = ""


@dataclass(frozen=True, slots=True)
class Sample:
    """The power at `t_s` in milliwatts, or the error."""

    t_s: float
    mw: float | None = None
    error: str = ""


@dataclass(frozen=True, slots=True)
class Trace:
    """A recording."""

    header: Header
    samples: tuple[Sample, ...]


def to_lines(header: Header, samples: Iterable[Sample]) -> Iterator[str]:
    yield json.dumps({"bitfleet_trace": VERSION, **asdict(header)}, ensure_ascii=False)
    for sample in samples:
        value = {"error": sample.error} if sample.mw is None else {"mw": sample.mw}
        yield json.dumps({"t_s": sample.t_s, **value}, ensure_ascii=False)


def read_trace(path: Path) -> Trace:
    """Read a trace. Raises MeterError, naming the file and line, if it is invalid."""
    try:
        lines = text_of(path.read_bytes()).splitlines()
    except (OSError, NotText) as error:
        raise MeterError(f"trace {path}: {error}") from error
    if not lines:
        raise MeterError(f"trace {path}: empty, expected a header and samples")
    try:
        header = _header(json.loads(lines[0]))
    except UNREADABLE as error:
        raise MeterError(f"trace {path}, header: {error!r}; expected what scripts/record_meter writes") from error
    samples: list[Sample] = []
    try:
        for line in lines[1:]:
            samples.append(_sample(json.loads(line), samples[-1].t_s if samples else -math.inf))
    except UNREADABLE as error:
        raise MeterError(
            f"trace {path}, sample {len(samples) + 1}: {error!r}; expected what scripts/record_meter writes"
        ) from error
    if not samples:
        raise MeterError(f"trace {path}: no samples, expected at least one")
    return Trace(header, tuple(samples))


def _header(values: dict[str, Any]) -> Header:
    values = dict(values)
    if (version := values.pop("bitfleet_trace")) != VERSION:
        raise ValueError(f"version {version!r}, expected {VERSION}")
    meter = dict(values.pop("meter"))
    meter["accuracy"] = Accuracy(meter["accuracy"])
    meter["coverage"] = Coverage(meter.get("coverage", Coverage.PART))
    header = Header(Description(**meter), **values)
    for name, value in (("rate_hz", header.meter.rate_hz), ("max_mw", header.max_mw)):
        if not 0.0 < value < math.inf:
            raise ValueError(f"{name} {value!r}, expected a number above 0")
    return header


def _sample(values: dict[str, Any], before_s: float) -> Sample:
    t_s = float(values["t_s"])
    if not before_s <= t_s < math.inf:
        raise ValueError(f"t_s {t_s:g} after {before_s:g}, expected increasing times")
    if "mw" in values:
        return Sample(t_s, float(values["mw"]))
    return Sample(t_s, error=str(values["error"]))


class ReplayMeter(Passive):
    """A meter that plays a trace from its first sample when the block is entered, and interpolates between samples.

    A trace shows what some board once used, not what the current work uses. Its energy therefore counts as modelled,
    and the birth message lists no meter.
    """

    def __init__(self, trace: Trace, *, monotonic: Callable[[], float] = time.monotonic) -> None:
        what = trace.header.meter
        self.description = replace(
            what,
            name=f"{NAME} of {what.name}",
            accuracy=Accuracy.MODEL,
            includes=f"recorded on {trace.header.board} ({trace.header.recorded}): {what.includes}",
            covers_gpu=False,
        )
        self._samples = trace.samples
        self._monotonic = monotonic
        self._max_mw = trace.header.max_mw
        self._max_gap_s = MAX_GAP_PERIODS / what.rate_hz
        self._tally = Trapezoid(self.description.name, self._max_mw, self._max_gap_s)
        self._next = 0
        self._began_s = 0.0
        self._failure: MeterError | None = None
        self._lock = threading.Lock()

    def __enter__(self) -> Self:
        self._began_s = self._monotonic() - self._samples[0].t_s
        return self

    def read(self) -> Reading:
        """Return the current total. Raises MeterError at recorded failures and after the end of the trace."""
        with self._lock:
            now_s = self._monotonic() - self._began_s
            while self._next < len(self._samples) and self._samples[self._next].t_s <= now_s:
                self._take(self._samples[self._next])
                self._next += 1
            if self._next == len(self._samples) and now_s > self._samples[-1].t_s:
                raise MeterError(f"meter {self.description.name}: ended after {self._samples[-1].t_s:g} s")
            if self._failure is not None:
                raise self._failure
            self._take_between(now_s)
            return Reading(self._tally.total_mj, self._tally.holes)

    def _take(self, sample: Sample) -> None:
        self._failure = None
        if sample.mw is None:
            self._tally.interrupt()
            self._failure = MeterError(f"meter {self.description.name}, {sample.t_s:g} s: {sample.error}")
            return
        try:
            self._tally.add(sample.t_s, sample.mw)
        except MeterError as error:
            self._failure = error

    def _take_between(self, now_s: float) -> None:
        """Add an interpolated sample between the last and the next."""
        if self._next == len(self._samples):
            return
        before = self._samples[self._next - 1]
        after = self._samples[self._next]
        apart_s = after.t_s - before.t_s
        if self._is_valid(before.mw) and self._is_valid(after.mw) and 0.0 < apart_s <= self._max_gap_s:
            part = (now_s - before.t_s) / apart_s
            self._take(Sample(now_s, before.mw + part * (after.mw - before.mw)))

    def _is_valid(self, mw: float | None) -> TypeGuard[float]:
        return mw is not None and 0.0 < mw <= self._max_mw


def replay(argument: str) -> ReplayMeter:
    """The meter of `replay:FILE`. Raises MeterError if the file is not a trace."""
    return ReplayMeter(read_trace(Path(argument).expanduser()))
