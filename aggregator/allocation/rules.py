"""Policies that choose each device's precision, recipe and epochs.

`BestThatFits` considers each device separately. `Program` maximizes the fleet's expected accuracy within all limits, as
a mixed-integer program. If no option satisfies a device's limits, the device gets the closest match and an explanation,
and the other devices share the rest of the fleet's budget.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Final, Protocol

from aggregator.allocation import explain
from aggregator.allocation.accuracy import UNIT
from aggregator.allocation.limits import EQUAL, nearest
from aggregator.allocation.options import (
    Common,
    Member,
    Option,
    bonus,
    cautious_needs,
    has_room,
    options_of,
    same,
    standing,
)
from aggregator.allocation.program import Choice, Infeasible, Solution, solve
from aggregator.storage.records import Alternative, DeviceChoice, TrainingPlan

FLEET_ENERGY: Final = "J/day of the fleet"
FLEET_UPLINK: Final = "bytes of a round's updates"


@dataclass(frozen=True, slots=True)
class Decision:
    """A device's option and the reason for it. `feasible` is False if its or the fleet's limits are exceeded."""

    option: Option
    reason: str
    inputs: Mapping[str, Any]
    feasible: bool


class Policy(Protocol):
    """A rule that assigns an option to every device."""

    def choose(self, common: Common, members: Sequence[Member]) -> list[Decision]:
        """Return one decision per member, in the same order."""
        ...


@dataclass(frozen=True)
class _Case:
    """A member with all its options, and those within its limits."""

    member: Member
    options: list[Option]
    allowed: list[Option]
    admitted: list[Option]
    """The allowed options that hysteresis also permits."""
    tie: float

    @classmethod
    def of(cls, common: Common, member: Member) -> "_Case":
        options = options_of(common, member)
        allowed = [option for option in options if not member.limits.broken(option.needs)]
        last = standing(member)
        now = next((option for option in allowed if last is not None and same(option, last)), None)
        roomy = [option for option in allowed if has_room(option, now, member.limits)]
        steady = [option for option in roomy if not member.limits.broken(cautious_needs(member, option))]
        return cls(member, options, allowed, steady or roomy, common.tie)

    @property
    def nearest(self) -> Option:
        """The option that exceeds the limits least."""
        needs = [cautious_needs(self.member, option) for option in self.options]
        return self.options[nearest(self.member.limits, needs, self.tie)]

    def better(self, option: Option) -> Option | None:
        """The cheapest option of the next better precision."""
        index = self.member.precisions.index(option.precision)
        above = [each for each in self.options if index and each.precision == self.member.precisions[index - 1]]
        return min(above, key=lambda each: each.j_per_day, default=None)

    def narrower(self, option: Option) -> Option | None:
        """Return the next narrower precision, but only if no narrower precision saves energy."""
        below = [each for each in self.options[self.options.index(option) :] if each.way == option.way][1:]
        below = [each for each in below if each.memory_bytes <= option.memory_bytes]  # a wider rung may be worse
        return below[0] if below and all(each.energy_mj > (1 - EQUAL) * option.energy_mj for each in below) else None


class BestThatFits:
    """The best precision within each device's own limits; ignores those of the fleet."""

    def choose(self, common: Common, members: Sequence[Member]) -> list[Decision]:
        cases = [_Case.of(common, member) for member in members]
        return [_decided(case, case.allowed[0] if case.allowed else None) for case in cases]


class Program:
    """The options with the highest expected accuracy of the whole fleet (`program`)."""

    def choose(self, common: Common, members: Sequence[Member]) -> list[Decision]:
        cases = [_Case.of(common, member) for member in members]
        free = [case for case in cases if case.admitted]
        within = _limits(common, [case.nearest for case in cases if not case.admitted])
        found = _solved(free, within, common.least)
        picked = iter(found.picks)
        return [_decided(case, case.admitted[next(picked)] if case.admitted else None, found, common) for case in cases]


@dataclass(frozen=True)
class _Found:
    """A selection for the fleet; `fault` names the fleet's limits that it exceeds."""

    picks: tuple[int, ...]
    solution: Solution | None = None
    fault: str = ""
    inputs: Mapping[str, Any] = field(default_factory=dict)


def _limits(common: Common, fixed: Sequence[Option]) -> dict[str, float]:
    """Return the fleet's limits minus the usage of the `fixed` options."""
    stated = {FLEET_ENERGY: common.j_per_day, FLEET_UPLINK: common.uplink_bytes}
    taken = [uses(option) for option in fixed]
    return {
        name: max(0.0, limit - sum(each[name] for each in taken)) for name, limit in stated.items() if limit is not None
    }


def uses(option: Option) -> dict[str, float]:
    """Return an option's usage of the fleet's limits."""
    return {FLEET_ENERGY: option.j_per_day, FLEET_UPLINK: float(option.way.payload_bytes)}


def _solved(cases: Sequence[_Case], at_most: Mapping[str, float], at_least: Mapping[str, int]) -> _Found:
    if not cases:
        return _Found(())
    groups = [[_choice(case, option) for option in case.admitted] for case in cases]
    fault = ""
    for least in [at_least, {}] if at_least else [{}]:
        try:
            solution = solve(groups, at_most, least)
        except (Infeasible, TimeoutError) as error:
            fault = fault or str(error)
        else:
            shown = {"worth": solution.worth, "bound": solution.bound, "proven": solution.proven, "devices": len(cases)}
            return _Found(solution.picks, solution, fault, shown)
    return _least(cases, at_most)


def _least(cases: Sequence[_Case], at_most: Mapping[str, float]) -> _Found:
    """Fall back to the options with the least energy, then bytes, and report the limits that they would need."""
    options = [case.admitted for case in cases]
    picks = tuple(min(range(len(each)), key=lambda index: tuple(uses(each[index]).values())) for each in options)
    needed = {name: sum(min(uses(option)[name] for option in each) for each in options) for name in at_most}
    faults = [
        f"the fleet's limit leaves {explain.figure(at_most[name])} {name}, its devices need at least"
        f" {explain.figure(need)}"
        for name, need in needed.items()
        if need > at_most[name]
    ]
    return _Found(picks, None, "; ".join(faults) or "the fleet's limits contradict each other")


def _choice(case: _Case, option: Option) -> Choice:
    worth = option.gain + bonus(option, standing(case.member))
    return Choice(round(worth / UNIT), uses(option), frozenset({str(option.precision)}))


def _decided(case: _Case, option: Option | None, found: _Found | None = None, common: Common | None = None) -> Decision:
    feasible = option is not None and not (found and found.fault)
    least = 0 if option is None or common is None else common.least.get(str(option.precision), 0)
    reason = (
        explain.infeasible(case.member, case.options, case.nearest) if option is None else _reason(case, option, least)
    )
    if option is not None and found and found.fault:
        reason = f"{found.fault}; {reason}"
    option = option or case.nearest
    is_metered = option.download_bytes is not None
    if case.member.limits.j_per_day is not None and not is_metered and (narrower := case.narrower(option)) is not None:
        reason += explain.saves_nothing(option, narrower)
    inputs = _inputs(case, option, feasible=feasible)
    if found:
        inputs |= DeviceChoice(program=dict(found.inputs))
    if backends := case.member.backends:
        inputs |= DeviceChoice(backends=dict(backends), backend=backends.get(str(option.precision), ""))
    if common is not None:
        inputs |= DeviceChoice(fleet={"j_per_day": common.j_per_day, "uplink_bytes": common.uplink_bytes})
    return Decision(option, "; ".join([reason, *case.member.doubts]), inputs.stored, feasible)


def _reason(case: _Case, option: Option, least: int) -> str:
    """Explain a device's option. `least` is the minimum number of devices for its precision."""
    better = case.better(option)
    if better is None or better not in case.allowed:
        return explain.chosen(case.member, option, better)
    if better not in case.admitted:
        kept = explain.lacks_room(case.member, better)
    elif (last := standing(case.member)) and better.gain - option.gain <= bonus(option, last):
        kept = explain.stays(option, better)
    elif least:
        kept = explain.wanted(option, least)
    else:
        kept = explain.granted_elsewhere(better)
    return explain.chosen(case.member, option, better, kept=kept)


def _inputs(case: _Case, option: Option, *, feasible: bool) -> DeviceChoice:
    """The basis of a decision, for `explain`."""
    member = case.member
    same_way = [each for each in case.options if each.way == option.way]
    smallest = explain.smallest(member.limits, case.options)
    return DeviceChoice(
        feasible=feasible,
        limits=member.limits.by_name,
        smallest_j_per_day=smallest,
        inferences_per_day=member.inferences_per_day,
        recipe=option.way.recipe,
        epochs=option.way.epochs,
        uses=uses(option),
        history_mj=dict(member.costs),
        training_source=member.training_source.value,
        doubts=list(member.doubts),
        needs=[alternative_of(member, each) for each in same_way],
        ways=[_way(each) for each in case.options if each.precision == option.precision],
    )


def alternative_of(member: Member, option: Option) -> Alternative:
    """Describe an option for `explain`."""
    found = Alternative(
        precision=str(option.precision),
        energy_mj=option.energy_mj,
        source=option.source.value,
        j_per_day=option.j_per_day,
        latency_ms=option.latency_ms,
        memory_bytes=option.memory_bytes,
        accuracy=option.accuracy.accuracy,
        accuracy_source=option.accuracy.source,
        exceeds=list(member.limits.broken(option.needs)),
    )
    return found if option.download_bytes is None else found | Alternative(download_bytes=option.download_bytes)


def need_of(member: Member, option: Option) -> dict[str, Any]:
    """Return `alternative_of` as it is stored."""
    return alternative_of(member, option).stored


def _way(option: Option) -> TrainingPlan:
    return TrainingPlan(
        recipe=option.way.recipe,
        epochs=option.way.epochs,
        payload_bytes=option.way.payload_bytes,
        uplink_j=option.uplink_j,
        training_j=option.training_j,
        learning=option.learning,
    )


POLICIES: Final[Mapping[str, type[Policy]]] = MappingProxyType({"program": Program, "each": BestThatFits})
"""The policies, keyed by the value of the `allocate` setting."""
