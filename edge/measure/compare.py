"""Compare two measurements: is the difference larger than the noise?

If both sides use one thread, CPU time decides, because waiting for a core is not the model's fault. With several
threads, elapsed time decides, because waiting for each other is part of their cost. A difference is reported if the
deciding ratio's interval excludes 1, elapsed time agrees on the direction, and the ratio exceeds the noise. The noise
is the largest of:

- 3 %, the variation between two processes of the same program (T. Mytkowicz et al., "Producing Wrong Data Without Doing
  Anything Obviously Wrong!", ASPLOS 2009, on the effect of memory layout alone).
- Within a run, the change in the ratio between its two halves.
- Between runs, the range of either run's windows. A shared CPU has been seen to switch between two speeds a factor of 2
  apart, and a run that saw both cannot be compared with a run that saw one.
- Between runs, twice the change in `yardstick`, a reference workload timed between windows. It reveals noise that
  outlasts a run, though not everything that affects a model. It is left out if the machine is known to have changed.
- Between runs, the ratio of waiting time to CPU time, because a program that takes the core also evicts the caches. On
  two busy cores, one model's CPU time differed by 76 % between a run that hardly waited and one that waited 2.6 times
  as long as it worked. Two copies of a model within one run differed by 4 %.

Ratios have confidence intervals. Calls within a window are correlated, so each window's median is one observation.
Ratios are compared as logarithms. The intervals use Student's t (1908), with Welch's degrees of freedom (Biometrika 34,
1947) for independent series. A nominal 95 % percentile bootstrap of means covers only 88 % with five windows and 92 %
with ten, while Student's covers 95 %. `tests/edge/measure/test_intervals.py` measures both.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import product
from math import exp, inf, log, sqrt
from statistics import fmean, median, variance
from typing import Final, Self

from bitfleet.edge.measure.document import Document, DocumentError, Measured, Window
from bitfleet.edge.measure.subject import Facts
from bitfleet.protocol.costs.backends import CPU

SAME_PROGRAM: Final = 0.03
YARDSTICK_FACTOR: Final = 2.0
ELAPSED: Final = "elapsed time"
WORKED: Final = "processor time"
TICK_MS: Final = 1e-6
"""A lower bound on times, which avoids dividing by zero if the clock did not tick."""
MIN_WINDOWS: Final = 3
"""The minimum per series. The spread of two windows means almost nothing."""

_IDENTITIES: Final[tuple[Callable[[Facts], tuple[str, ...]], ...]] = (
    lambda facts: (facts.digest, facts.file),
    lambda facts: (facts.digest,),
    lambda facts: (facts.file,),
    lambda facts: (facts.architecture.partition(":")[0], facts.precision, facts.pixels),
)

_T_975: Final = {
    **dict(enumerate((12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228), start=1)),
    **dict(enumerate((2.201, 2.179, 2.160, 2.145, 2.131, 2.120, 2.110, 2.101, 2.093, 2.086), start=11)),
    25: 2.060,
    30: 2.042,
    40: 2.021,
    60: 2.000,
    120: 1.980,
}
"""The 97.5 % quantile of Student's t by degrees of freedom. Missing entries round down, which widens the interval."""


@dataclass(frozen=True, slots=True)
class Interval:
    """A ratio with its 95 % confidence interval."""

    ratio: float
    low: float
    high: float

    def excludes_one(self) -> bool:
        return self.low > 1 or self.high < 1

    def inverted(self) -> "Interval":
        return Interval(1 / self.ratio, 1 / self.high, 1 / self.low)


class Verdict(StrEnum):
    """How the second compares with the first."""

    FASTER = "faster"
    SLOWER = "slower"
    NO_DIFFERENCE = "no difference"
    UNKNOWN = "unknown"
    """Too few windows."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """Compares a second subject with a first, by the ratios of their elapsed times and CPU times.

    The ratios are first over second, or None if there are too few windows. Differences below the fraction `noise` are
    ignored. `reason` explains any verdict other than faster or slower.
    """

    first: str
    second: str
    elapsed: Interval | None
    worked: Interval | None
    decided_by: str
    noise: float
    verdict: Verdict
    reason: str

    @property
    def sentence(self) -> str:
        if self.elapsed is None or self.worked is None:
            return f"{self.verdict}: {self.reason}"
        elapsed = self.elapsed
        worked = self.worked
        if self.verdict is Verdict.SLOWER:  # "slower, 5×" instead of "slower, 0.2×"
            elapsed = elapsed.inverted()
            worked = worked.inverted()
        ratios = [f"{_describe(elapsed)} in {ELAPSED}", f"{_describe(worked)} in {WORKED}"]
        first, other = reversed(ratios) if self.decided_by == WORKED else ratios
        if self.verdict is Verdict.NO_DIFFERENCE:
            return f"{self.verdict}: {first}, {self.reason}"
        return f"{self.verdict}, {first} ({other})"


def within(document: Document) -> list[Comparison]:
    """Compare each subject with the first of the same kind and batch size, pairing windows of the same turn.

    A step on the GPU is compared with the same step on the CPU.
    """
    made: list[Comparison] = []
    for number, second in enumerate(document.subjects):
        before = document.subjects[:number]
        if second.facts.is_gpu_step:
            before = tuple(one for one in before if one.facts.precision == second.facts.precision)
        first = next((one for one in before if _workload(one) == _workload(second)), None)
        if first is not None:
            made.append(_within(first, second, single=document.plan.threads == 1 and _on_cpu(first, second)))
    return made


def between(first: Document, second: Document) -> list[Comparison]:
    """Compare the subjects common to both documents, or their only subjects. Raises DocumentError if none match."""
    drift = 0.0
    if first.yardstick_ms and second.yardstick_ms and not _has_machine_changed(first, second):
        then_ms, now_ms = (median(_nonzero(one.yardstick_ms)) for one in (first, second))
        drift = YARDSTICK_FACTOR * shift(then_ms, now_ms)
    single = first.plan.threads == second.plan.threads == 1
    return [_between(a, b, drift, single=single and _on_cpu(a, b)) for a, b in _pairs(first, second)]


def _has_machine_changed(first: Document, second: Document) -> bool:
    """Whether the board, its governor, its clock or its throttling explains a change of the yardstick."""
    settings = {
        (run.conditions.board, run.conditions.governor, any(subject.throttled for subject in run.subjects))
        for run in (first, second)
    }
    one_mhz, other_mhz = map(_steady_mhz, (first, second))
    return len(settings) > 1 or bool(one_mhz and other_mhz and shift(one_mhz, other_mhz) > SAME_PROGRAM)


def _steady_mhz(document: Document) -> float | None:
    """A clock that moves during a run says nothing about the run."""
    before_mhz = document.conditions.before.frequency_mhz
    return before_mhz if before_mhz == document.conditions.after.frequency_mhz else None


def _on_cpu(*subjects: Measured) -> bool:
    return all(each.facts.provider == CPU for each in subjects)


def caveats(first: Document, second: Document) -> Iterator[str]:
    """Differences between the two runs other than their models' precision. Raises DocumentError like `between`."""
    a = first.conditions
    b = second.conditions
    if a.board == b.board and first.yardstick_ms and second.yardstick_ms and _has_machine_changed(first, second):
        speed = median(_nonzero(first.yardstick_ms)) / median(_nonzero(second.yardstick_ms))
        yield f"the whole machine has changed its governor, clock or throttling: it is {speed:.2f}× as fast"
    for name in ("board", "kernel", "governor", "threads", "nice", "cpu_limit"):
        if getattr(a, name) != getattr(b, name):
            yield f"{name}: {_or_none(getattr(a, name))} against {_or_none(getattr(b, name))}"
    for package in sorted(a.versions.keys() | b.versions.keys()):
        old = a.versions.get(package)
        new = b.versions.get(package)
        if old != new:
            yield f"{package}: {old or 'none'} against {new or 'none'}"
    for one, other in _pairs(first, second):
        if one.facts.pixels != other.facts.pixels:
            yield f"{one.label}: {one.facts.pixels} against {other.facts.pixels} pixels"
    for name, document in (("first", first), ("second", second)):
        if not document.complete:
            yield f"the {name} run was interrupted"


def _or_none(value: object) -> object:
    return "none" if value == "" else value


def _pairs(first: Document, second: Document) -> list[tuple[Measured, Measured]]:
    """Pair subjects that do the same work, by the closest likeness. Labels depend on what else was measured."""
    partners = dict[int, int]()
    for identity in _IDENTITIES:
        for (left, one), (right, other) in product(enumerate(first.subjects), enumerate(second.subjects)):
            is_free = left not in partners and right not in partners.values()
            is_same_work = (_workload(one), one.facts.provider) == (_workload(other), other.facts.provider)
            if is_free and is_same_work and all(identity(one.facts)) and identity(one.facts) == identity(other.facts):
                partners[left] = right
    pairs = [(first.subjects[left], second.subjects[right]) for left, right in sorted(partners.items())]
    lefts, rights = ([one for one in run.subjects if not one.facts.is_gpu_step] for run in (first, second))
    if not pairs and len(lefts) == len(rights) == 1:
        pairs = [(lefts[0], rights[0])]
    if not pairs:
        labels = ["; ".join(subject.label for subject in document.subjects) or "none" for document in (first, second)]
        raise DocumentError(f"nothing to compare: the first has {labels[0]}, the second {labels[1]}")
    return pairs


def _within(first: Measured, second: Measured, *, single: bool) -> Comparison:
    by_turn = {window.turn: window for window in first.counted}
    pairs = [(by_turn[window.turn], window) for window in second.counted if window.turn in by_turn]
    if len(pairs) < MIN_WINDOWS:
        return _too_few(first, second, len(pairs))
    one = _Series.of([a for a, _ in pairs])
    other = _Series.of([b for _, b in pairs])
    ratios = [a / b for a, b in zip(one.deciding(single=single), other.deciding(single=single), strict=True)]
    elapsed = paired(one.elapsed_ms, other.elapsed_ms)
    worked = paired(one.worked_ms, other.worked_ms)
    return _compare(first, second, elapsed, worked, max(SAME_PROGRAM, wander(ratios)), single=single)


def _between(first: Measured, second: Measured, drift: float, *, single: bool) -> Comparison:
    fewest = min(len(first.counted), len(second.counted))
    if fewest < MIN_WINDOWS:
        return _too_few(first, second, fewest)
    both = one, other = _Series.of(first.counted), _Series.of(second.counted)
    elapsed = unpaired(one.elapsed_ms, other.elapsed_ms)
    worked = unpaired(one.worked_ms, other.worked_ms)
    apart = [shift(min(times_ms), max(times_ms)) for times_ms in (each.deciding(single=single) for each in both)]
    waited = [series.waited for series in both] if single else []
    return _compare(first, second, elapsed, worked, max(SAME_PROGRAM, drift, *apart, *waited), single=single)


@dataclass(frozen=True, slots=True)
class _Series:
    elapsed_ms: list[float]
    worked_ms: list[float]

    @classmethod
    def of(cls, windows: Sequence[Window]) -> Self:
        return cls(_nonzero(window.p50_ms for window in windows), _nonzero(window.cpu_p50_ms for window in windows))

    def deciding(self, *, single: bool) -> list[float]:
        return self.worked_ms if single else self.elapsed_ms

    @property
    def waited(self) -> float:
        """The ratio of time spent waiting for a core to CPU time."""
        return max(0.0, median(self.elapsed_ms) / median(self.worked_ms) - 1)


def _nonzero(times_ms: Iterable[float]) -> list[float]:
    return [max(time_ms, TICK_MS) for time_ms in times_ms]


def _compare(
    first: Measured, second: Measured, elapsed: Interval, worked: Interval, noise: float, *, single: bool
) -> Comparison:
    deciding = worked if single else elapsed
    verdict = Verdict.NO_DIFFERENCE
    reason = ""
    if not deciding.excludes_one():
        reason = "which may be 1"
    elif shift(deciding.ratio, 1.0) <= noise:
        reason = f"within the noise of {noise:.1%}"
    elif not elapsed.excludes_one() or (elapsed.ratio > 1) != (deciding.ratio > 1):
        reason = f"but elapsed time does not show it, {_describe(elapsed)}"
    else:
        verdict = Verdict.FASTER if deciding.ratio > 1 else Verdict.SLOWER
    decided_by = WORKED if single else ELAPSED
    return Comparison(first.marked_label, second.marked_label, elapsed, worked, decided_by, noise, verdict, reason)


def _describe(ratio: Interval) -> str:
    return f"{ratio.ratio:.3g}× [{ratio.low:.3g}, {ratio.high:.3g}]"


def _too_few(first: Measured, second: Measured, found: int) -> Comparison:
    reason = f"{found} windows that count on both sides, expected {MIN_WINDOWS} or more"
    return Comparison(first.marked_label, second.marked_label, None, None, "", SAME_PROGRAM, Verdict.UNKNOWN, reason)


def _workload(subject: Measured) -> tuple[str, int]:
    return subject.facts.kind, subject.facts.batch


def paired(first: Sequence[float], second: Sequence[float]) -> Interval:
    """The ratio first/second of values measured side by side, so that what affected both cancels.

    Requires at least `MIN_WINDOWS` pairs.
    """
    logs = [log(a / b) for a, b in zip(first, second, strict=True)]
    return _around(fmean(logs), variance(logs) / len(logs), len(logs) - 1)


def unpaired(first: Sequence[float], second: Sequence[float]) -> Interval:
    """The ratio first/second of two independent runs."""
    logs = [[log(value) for value in series] for series in (first, second)]
    parts = [variance(series) / len(series) for series in logs]
    below = sum(part**2 / (len(series) - 1) for part, series in zip(parts, logs, strict=True))
    freedom = sum(parts) ** 2 / below if below else inf
    return _around(fmean(logs[0]) - fmean(logs[1]), sum(parts), freedom)


def wander(series: Sequence[float]) -> float:
    """The change between the medians of a series' halves, as the larger ratio minus 1."""
    half = len(series) // 2
    return shift(median(series[:half]), median(series[-half:])) if half else 0.0


def shift(a: float, b: float) -> float:
    """The larger ratio of two positive values, minus 1."""
    return max(a, b) / min(a, b) - 1


def _around(mean: float, variance_of_mean: float, freedom: float) -> Interval:
    known = max((entry for entry in _T_975 if entry <= freedom), default=1)
    reach = _T_975[known] * sqrt(variance_of_mean)
    return Interval(exp(mean), exp(mean - reach), exp(mean + reach))
