"""What the allocator knows of the ladder, and how the ladder looks from the rung that a device runs."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Self

from bitfleet.aggregator import devices
from bitfleet.aggregator.allocation import rungs
from bitfleet.aggregator.allocation.accuracy import Expected
from bitfleet.aggregator.allocation.objections import UNMEASURED, Objection
from bitfleet.aggregator.ladder import status
from bitfleet.aggregator.ladder.status import LEAD_POINTS, RungStatus
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.settings.strategies import TOP
from bitfleet.aggregator.storage.job_state import stored_rounds
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.model.rungs import network_of, parse_rung


@dataclass(frozen=True, slots=True)
class Place:
    """The ladder for one device.

    Attributes:
        runnable: the rungs that it could run, from the top.
        usable: those without `objections`, the most accurate first.
        worse: those that have measured a lower accuracy than its own.
        sides: the width of each rung's input.
        fixed: the rung that an operator has chosen for it, if any.
        own: the rung that it runs, listed or not, if it can stay there while it waits for another.
    """

    runnable: Sequence[Precision]
    usable: Sequence[Precision]
    objections: Mapping[str, Objection]
    worse: frozenset[str]
    sides: Mapping[str, int]
    fixed: str
    own: Precision | None


@dataclass(frozen=True)
class Ladder:
    """The job's `listed` rungs, and any others that are fixed for devices, or that they still run."""

    session: JobSession
    job: Job
    statuses: Mapping[str, RungStatus]
    listed: Sequence[Precision]
    expected: Mapping[str, Expected]
    _objections: dict[str, dict[str, Objection]] = field(default_factory=dict)

    @classmethod
    def read(cls, session: JobSession, job: Job, also: Iterable[Precision]) -> Self:
        unlisted = sorted(set(also) - {TOP, *job.precisions}, key=str)
        statuses = status.of_rungs(session, job, map(str, unlisted))
        listed = [each for each in job.precisions if str(each) in statuses or each == FP32]
        listed.sort(key=lambda each: each == FP32 or not statuses[str(each)].leads)
        ranked = [*(listed if TOP in listed else [TOP, *listed]), *unlisted]
        return cls(session, job, statuses, listed, rungs.expected(ranked, status.credited(statuses)))

    @cached_property
    def measured(self) -> dict[str, float]:
        return {name: each.rating.accuracy for name, each in self.statuses.items() if each.rating}

    @cached_property
    def beats(self) -> dict[str, frozenset[str]]:
        """The rungs that have measured a lower accuracy than each measured one."""
        names = self.measured
        return {own: frozenset(other for other in names if self._is_worse(other, own)) for own in names}

    @cached_property
    def lost_points(self) -> dict[str, int]:
        return {name: each.lost_points for name, each in self.statuses.items()}

    @cached_property
    def _sides(self) -> dict[str, int]:
        return {name: network_of(parse_rung(name), self.job.network).input_shape[-1] for name in self.expected}

    def place_of(self, device: Device, fixed: Precision | None) -> Place:
        runs = device.precision
        if runs not in self._objections:
            self._objections[runs] = status.objections_for(self.statuses, runs)
        objections = self._objections[runs]
        runnable = devices.runnable(device, self.listed)
        if fixed is not None:
            runnable = list(dict.fromkeys([*runnable, fixed]))
            objections = _overruled(objections, str(fixed), runs)
        usable = [each for each in runnable if str(each) not in objections] or [TOP]
        usable.sort(key=lambda each: -self.expected[str(each)].accuracy)
        worse = self.beats.get(runs, frozenset())
        may_stay = runs in self.expected and runs not in objections and devices.runnable(device, [parse_rung(runs)])
        own = parse_rung(runs) if may_stay else None
        return Place(runnable, usable, objections, worse, self._sides, str(fixed or ""), own)

    def is_only_ahead(self, name: str, runs: str) -> bool:
        """Whether a rung has been fine-tuned, while the first run of the one that a device `runs` is still to end."""
        trained = {rung for rung, each in self.statuses.items() if each.is_trained}
        if not self.job.training_share or name not in trained or runs in trained:
            return False
        is_under_way = any(row.rung == runs for row in self.session.once(versions.candidates))
        return is_under_way or not stored_rounds.tuning_numbers(self.session, runs)

    def _is_worse(self, name: str, runs: str) -> bool:
        """Rungs may be measured by different devices. A clear lead on the same pictures outweighs the shown figures."""
        other = self.statuses[name].ranked
        own = self.statuses[runs].ranked
        lead_points = 100 * (other.accuracy - own.accuracy) if other and own else 0.0
        return lead_points < 0 or (self.measured[name] < self.measured[runs] and lead_points < LEAD_POINTS)


def _overruled(objections: Mapping[str, Objection], fixed: str, runs: str) -> dict[str, Objection]:
    """Poor accuracy counts neither against a fixed rung, nor against the one that a device `runs` until then."""
    left = dict(objections)
    if left.get(fixed) not in rungs.PENDING:
        left.pop(fixed, None)
    if runs != fixed and left.get(runs) != UNMEASURED:
        left.pop(runs, None)
    return left
