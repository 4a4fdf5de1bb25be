"""Choose each device's rung, or its precision, recipe and epochs if the fleet trains from scratch.

`choose_rungs` lists each device's `options` with their days, lets a policy pick one, and records the basis for that.
`BestThatFits` considers each device separately. `Program` maximizes the fleet's expected accuracy within all limits, as
a mixed-integer program. If no option satisfies a device's limits, the device gets the closest match (`ranking`) and
an explanation, and the other devices share the rest of the fleet's budget.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from types import MappingProxyType
from typing import Any, Final, Protocol

from bitfleet.aggregator.planner import budgets, capabilities
from bitfleet.aggregator.planner.inputs import DeviceState, JobSettings
from bitfleet.aggregator.planner.pins import Hold, PinnedFile
from bitfleet.aggregator.planner.records import Alternative, DeviceChoice, TrainingPlan
from bitfleet.aggregator.planner.rungs import advice
from bitfleet.aggregator.planner.rungs.options import (
    UNIT,
    Common,
    Member,
    Option,
    bonus,
    cautious_needs,
    has_room,
    has_same_budget,
    member_of,
    options_of,
    same,
    standing,
)
from bitfleet.aggregator.planner.rungs.ranking import (
    cheapest_sensible,
    contradiction,
    nearest,
    nearly_fitting,
    passed_over,
)
from bitfleet.aggregator.planner.rungs.reasons import (
    FLEET_ENERGY,
    FLEET_UPLINK,
    MEASURES_LOWER,
    Code,
    NoPrecision,
    Reason,
    describe,
)
from bitfleet.aggregator.planner.solver import Choice, Infeasible, solve
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.costs.day import Day
from bitfleet.protocol.costs.limits import ENERGY, LATENCY
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.stored import from_stored


@dataclass(frozen=True, slots=True)
class Decision:
    """A device's option and the reason for it. `feasible` is False if its or the fleet's limits are exceeded."""

    option: Option
    reason: str
    inputs: Mapping[str, Any]
    feasible: bool

    @property
    def choice(self) -> DeviceChoice:
        return DeviceChoice.view(dict(self.inputs))


class Menu(Protocol):
    """The precisions that devices may have. This is all that differs between `ladder` and `profiles`."""

    def with_accuracies(self, common: Common) -> Common: ...

    def offered_to(self, device: DeviceState) -> Sequence[Precision]:
        """Return the precisions of which a device must be able to run at least one."""
        ...

    def with_options(self, member: Member, device: DeviceState, common: Common) -> Member: ...

    def completed(self, decision: Decision, member: Member, device: DeviceState, common: Common) -> Decision: ...


@dataclass(frozen=True, slots=True)
class Others:
    """What the devices that keep their precisions take of the fleet's limits, and the pictures that they train on."""

    running: Counter[str] = field(default_factory=Counter)
    work_j: float = 0.0
    uplink_bytes: float = 0.0
    samples: Sequence[int] = ()


@dataclass(frozen=True, slots=True)
class RungSnapshot:
    """The devices to choose for. `others` is None if these are all, or if the fleet has no shared limit.

    `training_budgets_j` are those that operators have set. They matter only where a device has several backends.
    `holds` has the pinned devices, which the `menu` offers no other rungs.
    """

    job: JobSettings
    devices: Sequence[DeviceState]
    menu: Menu
    others: Others | None
    training_budgets_j: Mapping[str, float | None]
    holds: Mapping[str, Hold]


@dataclass(frozen=True, slots=True)
class Assignment:
    """What is stored for a device. It has neither a precision nor a day if it can run none of the fleet's."""

    precision: str
    reason: str
    choice: DeviceChoice
    day: Day | None = None
    pinned: PinnedFile | None = None


def choose_rungs(fleet: RungSnapshot) -> list[Assignment]:
    """Return an assignment for each of the devices, in their order."""
    job = fleet.job
    menu = fleet.menu
    common = menu.with_accuracies(_common(fleet))
    assignments = dict[str, Assignment]()
    able = list[DeviceState]()
    for device in fleet.devices:
        offered = menu.offered_to(device)
        if capabilities.knows_network(job, device) and capabilities.runnable(device, offered):
            able.append(device)
        else:
            reason = why_no_precision(job, device, offered).value.format(offered=", ".join(map(str, offered)))
            assignments[device.id] = Assignment("", reason, DeviceChoice())
    members = [
        menu.with_options(member_of(job, device, fleet.training_budgets_j.get(device.id)), device, common)
        for device in able
    ]
    decisions = POLICIES[job.allocate]().choose(common, members)
    for device, member, decision in zip(able, members, decisions, strict=True):
        completed = menu.completed(decision, member, device, common)
        if hold := fleet.holds.get(device.id):
            completed = _as_pinned(completed, member, device, hold)
        assignments[device.id] = _assignment(completed, member, device)
    return [_with_file(assignments[device.id], device, fleet.holds.get(device.id)) for device in fleet.devices]


def _as_pinned(decision: Decision, member: Member, device: DeviceState, hold: Hold) -> Decision:
    option = decision.option
    file = hold.file_for(device, str(option.precision))
    decision = with_choice(decision, DeviceChoice(pinned_to=hold.pin.version))
    if hold.is_untimed:
        decision = with_choice(decision, DeviceChoice(is_untimed=True))
    reason = Reason(Code.PINNED if file.digest else Code.PINNED_WITHOUT_FILE)
    if hold.rungs and (broken := member.limits.broken(option.needs)):
        reason = against(Code.PINNED_EXCEEDS, member, option, broken[0])
    return with_reason(decision, replace(reason, detail=str(file.version)))


def _with_file(assignment: Assignment, device: DeviceState, hold: Hold | None) -> Assignment:
    return assignment if hold is None else replace(assignment, pinned=hold.file_for(device, assignment.precision))


def why_no_precision(job: JobSettings, device: DeviceState, offered: Sequence[Precision]) -> NoPrecision:
    if not capabilities.knows_network(job, device):
        return NoPrecision.TOO_OLD
    return NoPrecision.UNSUPPORTED if offered or job.rungs else NoPrecision.UNTRAINED


def _common(fleet: RungSnapshot) -> Common:
    job = fleet.job
    others = fleet.others or Others()
    own_samples = (each.info.samples for each in fleet.devices if capabilities.trains_everything(job, each))
    samples = list(filter(None, (*own_samples, *others.samples)))

    def left(limit: float, used: float) -> float | None:
        return max(0.0, limit - used) if limit else None

    return Common(
        network=job.network,
        accuracy={},
        rounds_per_day=job.rounds_per_day,
        mean_samples=sum(samples) / len(samples) if samples else 0.0,
        uplink_mj=job.link.up_mj,
        j_per_day=left(job.fleet_j_per_day, others.work_j),
        uplink_bytes=left(job.fleet_uplink_bytes, others.uplink_bytes),
        least=_least_devices(fleet),
        named=job.rung_name,
    )


def _least_devices(fleet: RungSnapshot) -> dict[str, int]:
    """Return how many of the devices each precision needs. Some of a fleet only keep or fill what others lack."""
    least = fleet.job.min_per_precision
    names = [str(each) for each in fleet.job.precisions if least]
    if fleet.others is None:
        return dict.fromkeys(names, least)
    running = fleet.others.running
    wanted = [name for name in names if running[name] < least]
    held = Counter(device.precision or wanted[0] for device in fleet.devices if wanted)
    return {name: min(held[name], least - running[name]) for name in wanted if held[name]}


def _assignment(decision: Decision, member: Member, device: DeviceState) -> Assignment:
    option = decision.option
    precision = str(option.precision)
    reason = decision.reason
    choice = decision.choice
    if choice.code in {Code.BEST, Code.BETTER_EXCEEDS, Code.NOTHING_FITS} and budgets.is_below_idle(device):
        choice |= DeviceChoice(why={"code": Code.BELOW_IDLE.value})
        reason = describe(Reason(Code.BELOW_IDLE))
    elif choice.code and budgets.budget_of(device).includes_idle:
        reason = describe(from_stored(Reason, choice.why, code=Code(choice.code)), option.named, in_wh=True)
    choice = advice.with_overhead(device, precision, _with_outgrown(device, precision, choice))
    day = option.day
    if 0 < choice.most_per_day < day.pictures:
        day = day.with_pictures(choice.most_per_day, member.reading_mj[precision], option.energy_mj, option.source)
    return Assignment(precision, reason, choice, day)


def _with_outgrown(device: DeviceState, precision: str, choice: DeviceChoice) -> DeviceChoice:
    """Record the precisions that a device has outgrown under its budget. Another budget starts afresh."""
    budget = budgets.budget_of(device)
    if budget.is_mains:
        return choice
    outgrown = set[str]()
    if has_same_budget(device):
        outgrown.update(device.choice.outgrown)
        did_fit = not device.choice.is_over_budget(device.precision)
        moves_closer = precision != device.precision and choice.is_over_budget(precision)
        if choice.is_over_budget(device.precision) and (did_fit or moves_closer):
            outgrown.add(device.precision)
    return choice | DeviceChoice(budget=str(budget), outgrown=sorted(outgrown))


# --- policies ---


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
    """The allowed options that hysteresis also permits, or else those that the device must keep."""
    tie: float

    @classmethod
    def of(cls, common: Common, member: Member) -> "_Case":
        options = options_of(common, member)
        allowed = [option for option in options if not member.limits.broken(option.needs)]
        if pinned := [option for option in options if str(option.precision) == member.pinned]:
            return cls(member, options, allowed, pinned, common.tie)
        if kept := nearly_fitting(member, options):
            return cls(member, options, allowed, [kept], common.tie)
        last = standing(member)
        now = next((option for option in allowed if last is not None and same(option, last)), None)
        roomy = [option for option in _without_worse(member, allowed) if has_room(option, now, member.limits)]
        steady = [option for option in roomy if not member.limits.broken(cautious_needs(member, option))]
        return cls(member, options, allowed, steady or roomy, common.tie)

    @property
    def nearest(self) -> Option:
        """The option for a device that nothing fits."""
        needs = [cautious_needs(self.member, option) for option in self.options]
        closest = self.options[nearest(self.member.limits, needs, self.tie)]
        return cheapest_sensible(self.member, self.options, closest)

    def better(self, option: Option) -> Option | None:
        """The cheapest option of the next better precision."""
        index = self.member.precisions.index(option.precision)
        above = [each for each in self.options if index and each.precision == self.member.precisions[index - 1]]
        return min(above, key=lambda each: each.j_per_day, default=None)


def _without_worse(member: Member, allowed: list[Option]) -> list[Option]:
    """While its own precision fits, a device does not spend more on one that has measured a lower accuracy."""
    own = next((each for each in allowed if member.previous and str(each.precision) == member.previous.precision), None)
    if own is None:
        return allowed
    return [each for each in allowed if str(each.precision) not in member.worse or each.day.work_j <= own.day.work_j]


class BestThatFits:
    """The best precision within each device's own limits; ignores those of the fleet."""

    def choose(self, common: Common, members: Sequence[Member]) -> list[Decision]:
        cases = [_Case.of(common, member) for member in members]
        return [_decided(case, _first(case)) for case in cases]


def _first(case: _Case) -> Option | None:
    is_pinned = case.member.pinned or (case.admitted and case.admitted[0] not in case.allowed)
    return next(iter(case.admitted if is_pinned else _without_worse(case.member, case.allowed)), None)


class Program:
    """The options with the highest expected accuracy of the whole fleet (`aggregator.planner.solver`)."""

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
    fault: Reason | None = None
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
    return {FLEET_ENERGY: option.day.work_j, FLEET_UPLINK: float(option.training.payload_bytes)}


def _solved(cases: Sequence[_Case], at_most: Mapping[str, float], at_least: Mapping[str, int]) -> _Found:
    if not cases:
        return _Found(())
    groups = [[_choice(case, option) for option in case.admitted] for case in cases]
    fault = None
    for least in [at_least, {}] if at_least else [{}]:
        try:
            solution = solve(groups, at_most, least)
        except (Infeasible, TimeoutError):
            fault = Reason(Code.FLEET_EXCEEDED)
        else:
            shown = {"worth": solution.worth, "bound": solution.bound, "proven": solution.proven, "devices": len(cases)}
            return _Found(solution.picks, fault, shown)
    return _least(cases, at_most)


def _least(cases: Sequence[_Case], at_most: Mapping[str, float]) -> _Found:
    """Fall back to the options with the least energy, then bytes, and report the limits that they would need."""
    options = [case.admitted for case in cases]
    picks = tuple(min(range(len(each)), key=lambda index: tuple(uses(each[index]).values())) for each in options)
    needed = {name: sum(min(uses(option)[name] for option in each) for each in options) for name in at_most}
    faults = [
        Reason(Code.FLEET_EXCEEDED, limits=(name,), needed=need, allowed=at_most[name])
        for name, need in needed.items()
        if need > at_most[name]
    ]
    return _Found(picks, faults[0] if faults else Reason(Code.FLEET_EXCEEDED))


def _choice(case: _Case, option: Option) -> Choice:
    worth = option.gain + bonus(option, standing(case.member))
    return Choice(round(worth / UNIT), uses(option), frozenset({str(option.precision)}))


def _decided(case: _Case, option: Option | None, found: _Found | None = None, common: Common | None = None) -> Decision:
    option = option or case.nearest
    fault = found.fault if found else None
    fits = option in case.allowed
    inputs = _inputs(case, option, feasible=fits and not fault)
    if found:
        inputs |= DeviceChoice(program=dict(found.inputs))
    if backends := case.member.backends:
        inputs |= DeviceChoice(backends=dict(backends), backend=backends.get(str(option.precision), ""))
    if common is not None:
        inputs |= DeviceChoice(fleet={"j_per_day": common.j_per_day, "uplink_bytes": common.uplink_bytes})
    least = common.least.get(str(option.precision), 0) if common else 0
    reason = fault if fault and fits else _reason(case, option, least)
    return with_reason(Decision(option, "", inputs.stored, inputs.feasible), reason)


def _reason(case: _Case, option: Option, least: int) -> Reason:
    """`least` is the minimum number of devices for the option's precision."""
    member = case.member
    if not case.allowed:
        return nothing_fits(member, case.options, option)
    if broken := member.limits.broken(option.needs):
        return replace(against(Code.NEARLY_FITS, member, option, broken[0]), rung=str(case.allowed[0].precision))
    better = case.better(option)
    if better is None:
        return best(member)
    if broken := member.limits.broken(better.needs):
        return against(Code.BETTER_EXCEEDS, member, better, broken[0])
    return _why_not(case, option, better, least)


def _why_not(case: _Case, option: Option, better: Option, least: int) -> Reason:
    """Explain why a better option that fits was not chosen."""
    member = case.member
    name = str(better.precision)
    if name in member.worse:
        return Reason(Code.MEASURED_LOWER, name)
    if better not in case.admitted and not member.pinned:
        return against(Code.BETTER_LACKS_ROOM, member, better, ENERGY)
    if (last := standing(member)) and better.gain - option.gain <= bonus(option, last):
        return Reason(Code.SMALL_GAIN, name)
    return Reason(Code.FLEET_NEEDS, count=least) if least else Reason(Code.FLEET_PREFERS_OTHERS, name)


def _inputs(case: _Case, option: Option, *, feasible: bool) -> DeviceChoice:
    """The basis of a decision, for `explain`."""
    member = case.member
    same_training = [each for each in case.options if each.training == option.training]
    limit_j = member.limits.j_per_day
    for_network_j = limit_j and max(0.0, limit_j - option.day.waiting_j - option.day.reading.joules)
    other_limits = replace(member.limits, j_per_day=None, download_bytes=None)
    reachable_j = (each.j_per_day for each in case.options if not other_limits.broken(each.needs))
    return DeviceChoice(
        feasible=feasible,
        limits=replace(member.limits, j_per_day=for_network_j).by_name,
        limit_j=limit_j,
        smallest_j_per_day=min(reachable_j, default=None),
        inferences_per_day=member.inferences_per_day,
        recipe=option.training.recipe,
        epochs=option.training.epochs,
        uses=uses(option),
        history_mj=dict(member.costs),
        training_source=member.training_source.value,
        doubts=list(member.doubts),
        needs=[alternative_of(member, each) for each in same_training],
        ways=[_training_plan(each) for each in case.options if each.precision == option.precision],
    )


def alternative_of(member: Member, option: Option) -> Alternative:
    """Describe an option for `explain`."""
    found = Alternative(
        precision=str(option.precision),
        energy_mj=option.energy_mj,
        source=option.source.value,
        reading_mj=member.reading_mj.get(str(option.precision), 0.0),
        j_per_day=option.j_per_day,
        latency_ms=option.latency_ms,
        memory_bytes=option.memory_bytes,
        accuracy=option.accuracy.accuracy,
        accuracy_source=option.accuracy.source,
        exceeds=list(member.limits.broken(option.needs)),
    )
    return found if option.download_bytes is None else found | Alternative(download_bytes=option.download_bytes)


def _training_plan(option: Option) -> TrainingPlan:
    return TrainingPlan(
        recipe=option.training.recipe,
        epochs=option.training.epochs,
        payload_bytes=option.training.payload_bytes,
        uplink_j=option.day.learning.joules,
        training_j=option.day.training.joules,
        learning=option.learning,
    )


POLICIES: Final[Mapping[str, type[Policy]]] = MappingProxyType({"program": Program, "each": BestThatFits})
"""The policies, keyed by the value of the `allocate` setting."""


# --- reasons that take their figures from a device's options ---


def with_choice(decision: Decision, changes: DeviceChoice) -> Decision:
    return replace(decision, inputs=(decision.choice | changes).stored)


def with_reason(decision: Decision, reason: Reason) -> Decision:
    why = asdict(reason) | {"code": reason.code.value, "limits": list(reason.limits)}  # as the database returns it
    return replace(with_choice(decision, DeviceChoice(why=why)), reason=describe(reason, decision.option.named))


def best(member: Member) -> Reason:
    limit_j = member.limits.j_per_day
    return Reason(Code.BEST) if limit_j is None else Reason(Code.BEST, limits=(ENERGY,), allowed=limit_j)


def against(code: Code, member: Member, option: Option, limit: str) -> Reason:
    """Compare what an option needs with one of the device's limits."""
    allowed = member.limits.by_name[limit]
    is_predicted = limit in {ENERGY, LATENCY} and option.source is Source.PREDICTED
    return Reason(code, str(option.precision), (limit,), option.needs[limit] or 0.0, allowed, is_predicted)


def nothing_fits(member: Member, options: Sequence[Option], closest: Option) -> Reason:
    """Name the limits that no option satisfies together, and a cheaper option that has measured worse."""
    limits = contradiction(member.limits, [each.needs for each in options]) or member.limits.broken(closest.needs)
    reason = replace(against(Code.NOTHING_FITS, member, closest, limits[0]), rung="", limits=limits)
    cheaper = passed_over(member, options, closest)
    return replace(reason, rung=str(cheaper.precision), detail=MEASURES_LOWER) if cheaper else reason
