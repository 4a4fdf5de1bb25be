"""Runs a measurement. After warming up, each subject gets one window per turn, in random order.

Other programs, clock rate and temperature therefore affect all subjects equally, and differences within a turn are due
to the subjects themselves.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from math import hypot
from statistics import fmean
from typing import Final

import numpy as np

from bitfleet.edge.measure.conditions import conditions, moment, throttled_between
from bitfleet.edge.measure.document import SCHEMA, Document, Measured, Plan, Window
from bitfleet.edge.measure.meters.base import Accuracy, Meter
from bitfleet.edge.measure.meters.power import Power, idle_power, watch
from bitfleet.edge.measure.per_call import (
    Baseline,
    WarmUp,
    WindowEnergy,
    baseline_of,
    energy_of,
    gpu_energy_of,
    latency_of,
    warm_up,
)
from bitfleet.edge.measure.quick import time_after_pause
from bitfleet.edge.measure.subject import InProcess, Kind, Subject
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.memory import peak_growth_bytes
from bitfleet.edge.system.stopwatch import NS_PER_S, Calls, repeat
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.wire.messages import EnergySource

Tell = Callable[[str], None]
"""Called before every step with its description."""

MIN_CALLS: Final = 5
"""The minimum calls per window, however long they take. A median of fewer means little."""
YARDSTICK_SHARE: Final = 0.1
"""The time spent on the yardstick, as a fraction of a window."""
WARM_UP_PIECE: Final = 0.2
"""The length of a warm-up piece, as a fraction of a window. The medians of five pieces must agree."""
REST_SHARE: Final = 1 / 3
"""The part of a rest that does not count, because the board is still cooling down."""
_CACHED: Final = 1 << 15
"""This many float32 values (128 kB) fit in any board's cache, so they test arithmetic speed."""
_STREAMED: Final = 1 << 20
"""This many (4 MB) do not, so they test memory bandwidth, which is shared with other programs."""


@dataclass
class _Trace:
    subject: Subject
    warm_up: WarmUp = field(default_factory=lambda: WarmUp(0, 0.0, steady=False))
    windows: list[tuple[Calls, Window, WindowEnergy]] = field(default_factory=list)
    after_pause_ms: float | None = None
    peak_bytes: int | None = None


def steps_of(plan: Plan, subjects: int, meter: Meter) -> int:
    """Return how many times `tell` will be called."""
    return subjects * (1 + plan.windows) + (2 if _has_sensor(meter) else 0)


def measure(
    subjects: Sequence[Subject], meter: Meter, plan: Plan, tell: Tell = lambda _: None, idle_w: float = 0.0
) -> Document:
    """Measure all subjects in turns; the others are compared with the first. `tell` is called before every step.

    After Ctrl-C the document contains the finished windows, and is marked incomplete. Raises MeasureError if a subject
    fails.
    """
    when = datetime.now(UTC)
    before = moment()
    traces = [_Trace(subject) for subject in subjects]
    idle: list[Power | None] = []
    yardstick_ms: list[float] = []
    complete = False
    try:
        with ExitStack() as stack:
            idle += _idle(meter, plan, tell, "idle, before")
            for trace in traces:
                tell(f"{trace.subject.facts.label}: warm-up")
                _load_and_warm_up(trace, plan, stack)
            _turns(traces, meter, plan, tell, yardstick_ms)
            if any(subject.facts.is_gpu_step for subject in subjects):
                stack.close()  # a GPU draws more for as long as a process holds it
            idle += _idle(meter, plan, tell, "idle, after")
        complete = True
    except KeyboardInterrupt:
        pass  # the document of the finished windows is marked incomplete
    baseline = _baseline(*idle) if idle else None
    return Document(
        schema=SCHEMA,
        when=when.isoformat(timespec="seconds"),
        complete=complete,
        plan=plan,
        conditions=conditions(plan.threads, before, moment()),
        meter=meter.description,
        baseline=baseline,
        yardstick_ms=tuple(yardstick_ms),
        subjects=tuple(_measured(traces, meter, baseline, idle_w)),
    )


def _load_and_warm_up(trace: _Trace, plan: Plan, stack: ExitStack) -> None:
    subject = trace.subject
    peak_bytes = peak_growth_bytes(partial(stack.enter_context, subject))
    if isinstance(subject, InProcess):
        trace.peak_bytes = peak_bytes
    if subject.facts.kind is Kind.INFERENCE and subject.facts.batch == 1:
        trace.after_pause_ms = time_after_pause(subject.run, is_on_cpu=subject.facts.provider == CPU)
    trace.warm_up = warm_up(subject, WARM_UP_PIECE * plan.window_s, plan.warm_up_s)


def _turns(traces: Sequence[_Trace], meter: Meter, plan: Plan, tell: Tell, yardstick_ms: list[float]) -> None:
    rng = np.random.default_rng(plan.seed)
    work = yardstick()
    for turn in range(plan.windows):
        for number in rng.permutation(len(traces)):
            trace = traces[number]
            tell(f"{trace.subject.facts.label}: window {turn + 1} of {plan.windows}")
            trace.windows.append(_window(trace.subject, meter, plan, turn))
        yardstick_ms.append(repeat(work, YARDSTICK_SHARE * plan.window_s, MIN_CALLS).p50_ms)


def _window(subject: Subject, meter: Meter, plan: Plan, turn: int) -> tuple[Calls, Window, WindowEnergy]:
    before = moment()
    calls, samples_mw = watch(meter, partial(subject.run, plan.window_s, MIN_CALLS))
    energy = _energy(calls, samples_mw)
    window = Window(
        turn=turn,
        calls=len(calls),
        wall_s=calls.window_s,
        p50_ms=calls.p50_ms,
        cpu_p50_ms=calls.cpu_p50_ms,
        gross_mj=energy.gross_mj,
        source=energy.source,
        # Clock rates are recorded, but do not reject a window: they change all the time under most governors.
        rejected=throttled_between(before.throttling, moment().throttling),
        waited=calls.waited,
    )
    return calls, window, energy


def _energy(calls: Calls, samples_mw: tuple[float, ...]) -> WindowEnergy:
    if not samples_mw:
        return WindowEnergy(work_mj(calls.cpu_ns.sum() / NS_PER_S), EnergySource.MODELLED, len(calls), calls.window_s)
    gross_mj = fmean(samples_mw) * calls.window_s
    return WindowEnergy(gross_mj, EnergySource.MEASURED, len(calls), calls.window_s, samples_mw)


def _idle(meter: Meter, plan: Plan, tell: Tell, what: str) -> Iterator[Power | None]:
    if _has_sensor(meter):
        tell(what)
        yield idle_power(meter, plan.baseline_s, REST_SHARE * plan.baseline_s)


def _baseline(before: Power | None, after: Power | None = None) -> Baseline:
    errors_mw = [each.error_mw for each in (before, after) if each is not None]
    before_mw = None if before is None else before.mw
    after_mw = None if after is None else after.mw
    return baseline_of(before_mw, after_mw, hypot(*errors_mw) / max(1, len(errors_mw)))


def _has_sensor(meter: Meter) -> bool:
    return meter.description.accuracy is not Accuracy.MODEL


def _measured(traces: Sequence[_Trace], meter: Meter, baseline: Baseline | None, idle_w: float) -> Iterator[Measured]:
    seen: Counter[str] = Counter()
    differ_in_size = len({trace.subject.facts.pixels for trace in traces}) > 1
    for trace in traces:
        facts = trace.subject.facts
        label = facts.label_with_size if differ_in_size else facts.label
        seen[label] += 1
        again = f" #{seen[label]}" if seen[label] > 1 else ""
        windows, throttled = _by_majority([window for _, window, _ in trace.windows])
        turns = {window.turn for window in windows if not window.rejected}
        counted = [(calls, energy) for calls, window, energy in trace.windows if window.turn in turns]
        energies = [energy for _, energy in counted]
        latency = latency_of([calls for calls, _ in counted]) if counted else None
        call_energy = gpu_energy_of if facts.is_gpu_step else energy_of
        energy = call_energy(energies, latency.modelled_mj, meter.description, baseline, idle_w) if latency else None
        yield Measured(
            label=f"{label}{again}",
            facts=facts,
            load_ms=trace.subject.load_ms,
            first_call_ms=trace.subject.first_call_ms,
            warm_up=trace.warm_up,
            latency=latency,
            energy=energy,
            windows=windows,
            throttled=throttled,
            after_pause_ms=trace.after_pause_ms,
            peak_bytes=trace.peak_bytes,
        )


def _by_majority(windows: Sequence[Window]) -> tuple[tuple[Window, ...], str]:
    """If most windows were throttled, that is how the board runs: count those instead, and return the reason."""
    reasons = [window.rejected for window in windows if window.rejected]
    if 2 * len(reasons) <= len(windows):
        return tuple(windows), ""
    return tuple(replace(window, rejected="" if window.rejected else "not throttled") for window in windows), reasons[0]


def yardstick() -> Callable[[], object]:
    """A fixed reference workload, timed between the windows: when it takes longer, the machine got slower.

    Other programs, clock rate or room temperature can make two runs differ by ten percent without showing in either
    run's spread. The workload is a few milliseconds of numpy on the calling thread, avoiding BLAS and its threads.
    """
    rng = np.random.default_rng(0)
    cached_N = rng.random(_CACHED, np.float32)
    streamed_N = rng.random(_STREAMED, np.float32)
    out_N = np.empty(_STREAMED, np.float32)

    def work() -> None:
        for _ in range(8):
            np.sqrt(cached_N, out=cached_N)
            np.multiply(cached_N, cached_N, out=cached_N)
        np.add(streamed_N, 1.0, out=out_N)

    return work
