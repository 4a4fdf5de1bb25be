"""The menu of a pretrained fleet: a device may run only rungs whose accuracy is measured and better than guessing.

It also says which other rungs a device waits for, and keeps the device on its own rung if that is fixed, or if the next
is not ready.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import inf
from typing import Final, Self

from bitfleet.aggregator.planner import budgets, capabilities
from bitfleet.aggregator.planner.inputs import TOP, TOP_RUNG, DeviceState, JobSettings
from bitfleet.aggregator.planner.records import Alternative, DeviceChoice
from bitfleet.aggregator.planner.rungs import measurements
from bitfleet.aggregator.planner.rungs.advice import savings
from bitfleet.aggregator.planner.rungs.choice import (
    BestThatFits,
    Decision,
    against,
    alternative_of,
    with_choice,
    with_reason,
)
from bitfleet.aggregator.planner.rungs.options import (
    EQUAL,
    PRIOR_FP32,
    STAY,
    Common,
    Expected,
    Member,
    Option,
    has_room,
    options_of,
)
from bitfleet.aggregator.planner.rungs.ranking import (
    LEAD_POINTS,
    RungStatus,
    cheapest_sensible,
    credited_accuracies,
    is_reduced,
    nearest,
    nearly_fitting,
    objections_for,
    saves_little,
)
from bitfleet.aggregator.planner.rungs.reasons import (
    BEHIND,
    GUESSING,
    IS_BEING_PREPARED,
    NEVER_TRAINED,
    PREPARING,
    SAVES_NOTHING,
    UNMEASURED,
    UNTRAINED,
    WITHDRAWN,
    Code,
    Objection,
    Reason,
)
from bitfleet.aggregator.planner.rungs.traffic import Traffic, with_downloads
from bitfleet.protocol.costs.budget import BURST_S, most_pictures
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.costs.limits import DOWNLOADS, ENERGY, MEMORY
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.model.rungs import needs_training, network_of, parse_rung

PENDING: Final = frozenset({UNMEASURED, UNTRAINED, BEHIND, WITHDRAWN})
"""Objections that go away by themselves when a device needs the rung."""
_USELESS: Final = frozenset({GUESSING, UNTRAINED, NEVER_TRAINED})

LONGEST_WAIT_S: Final = BURST_S
"""A rung may never arrive, as in a paused job. The device then takes the best that exists."""
_SOON_GONE: Final = frozenset({UNMEASURED, BEHIND, WITHDRAWN})
"""A rung that has to be fine-tuned first takes too long, and may never be useful."""


@dataclass(frozen=True, slots=True)
class Place:
    """The ladder for one device.

    Attributes:
        runnable: the rungs that it could run, from the top.
        usable: those without `objections`, the most accurate first.
        worse: those that have measured a lower accuracy than its own.
        fixed: the rung that an operator has chosen for it, if any.
        own: the rung that it runs, listed or not, if it can stay there while it waits for another.
    """

    runnable: Sequence[Precision]
    usable: Sequence[Precision]
    objections: Mapping[str, Objection]
    worse: frozenset[str]
    fixed: str
    own: Precision | None


@dataclass(frozen=True)
class Ladder:
    """The job's `listed` rungs, and any others that are fixed or pinned for devices, or that they still run."""

    job: JobSettings
    statuses: Mapping[str, RungStatus]
    listed: Sequence[Precision]
    expected: Mapping[str, Expected]
    awaits_first_run: Callable[[str], bool]
    """Whether a rung's first run of fine-tuning is still to end. It is a function because it is rarely needed."""
    _objections: dict[str, dict[str, Objection]] = field(default_factory=dict)

    @classmethod
    def of(
        cls,
        job: JobSettings,
        statuses: Mapping[str, RungStatus],
        unlisted: Sequence[Precision],
        awaits_first_run: Callable[[str], bool],
    ) -> Self:
        listed = [each for each in job.precisions if str(each) in statuses or each == FP32]
        listed.sort(key=lambda each: each == FP32 or not statuses[str(each)].leads)
        ranked = [*(listed if TOP in listed else [TOP, *listed]), *unlisted]
        return cls(job, statuses, listed, expected_accuracies(ranked, credited_accuracies(statuses)), awaits_first_run)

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
    def sides(self) -> dict[str, int]:
        return {name: network_of(parse_rung(name), self.job.network).input_shape[-1] for name in self.expected}

    def place_of(self, device: DeviceState, fixed: Precision | None) -> Place:
        runs = device.precision
        if runs not in self._objections:
            self._objections[runs] = objections_for(self.statuses, runs)
        objections = self._objections[runs]
        runnable = capabilities.runnable(device, self.listed)
        if fixed is not None:
            runnable = list(dict.fromkeys([*runnable, fixed]))
            objections = _overruled(objections, str(fixed), runs)
        usable = self._by_accuracy([each for each in runnable if str(each) not in objections] or [TOP])
        worse = self.beats.get(runs, frozenset())
        may_stay = (
            runs in self.expected and runs not in objections and capabilities.runnable(device, [parse_rung(runs)])
        )
        own = parse_rung(runs) if may_stay else None
        return Place(runnable, usable, objections, worse, str(fixed or ""), own)

    def pinned_place_of(self, device: DeviceState, rungs: Sequence[Precision]) -> Place:
        """One pinned rung is like a fixed one whose file is ready. Among several, the device's limits decide."""
        names = {str(rung) for rung in rungs}
        if len(rungs) == 1:
            place = self.place_of(device, rungs[0])
            objections = {name: why for name, why in place.objections.items() if name not in names}
            return replace(place, usable=self._by_accuracy([*place.usable, *rungs]), objections=objections)
        place = self.place_of(device, None)
        usable = [each for each in rungs if str(each) not in place.objections] or rungs
        return Place(rungs, self._by_accuracy(usable), objections={}, worse=frozenset(), fixed="", own=None)

    def _by_accuracy(self, rungs: Sequence[Precision]) -> list[Precision]:
        return sorted(dict.fromkeys(rungs), key=lambda each: -self.expected[str(each)].accuracy)

    def is_only_ahead(self, name: str, runs: str) -> bool:
        """Whether a rung has been fine-tuned, while the first run of the one that a device `runs` is still to end."""
        trained = {rung for rung, each in self.statuses.items() if each.is_trained}
        is_ahead = name in trained and runs not in trained
        return bool(self.job.training_share) and is_ahead and self.awaits_first_run(runs)

    def _is_worse(self, name: str, runs: str) -> bool:
        """Rungs may be measured by different devices. A clear lead on the same pictures outweighs the shown figures."""
        if self.statuses[runs].has_weak_evidence and is_reduced(runs, name):
            return False
        other = self.statuses[name].ranked
        own = self.statuses[runs].ranked
        lead_points = 100 * (other.accuracy - own.accuracy) if other and own else 0.0
        return lead_points < 0 or (self.measured[name] < self.measured[runs] and lead_points < LEAD_POINTS)


@dataclass(frozen=True)
class LadderMenu:
    """A `choice.Menu`.

    Attributes:
        fixed: the rungs that operators have chosen.
        pinned: the rungs that pins leave to devices, which win over those.
        traffic: None without a metered device.
    """

    ladder: Ladder
    fixed: Mapping[str, Precision]
    pinned: Mapping[str, Sequence[Precision]]
    traffic: Traffic | None
    _places: dict[str, Place] = field(default_factory=dict)

    def with_accuracies(self, common: Common) -> Common:
        return replace(common, accuracy=self.ladder.expected, beats=self.ladder.beats, tie=0.0)

    def offered_to(self, device: DeviceState) -> Sequence[Precision]:  # noqa: ARG002
        """A device that can run none of the job's rungs runs the top rung."""
        return (TOP,)

    def with_options(self, member: Member, device: DeviceState, common: Common) -> Member:
        place = self._place_of(device)
        member = replace(
            member,
            precisions=tuple(place.usable),
            worse=() if common.least else place.worse,
            reading_mj={name: device.info.frame_mj_at(side) for name, side in self.ladder.sides.items()},
        )
        if self.traffic and device.info.metered_mb_per_month:
            member = with_downloads(self.ladder.job, device, member, self.traffic, common.file_bytes)
        return _with_fixed_rung(member, place.fixed, place.own) if place.fixed else member

    def completed(self, decision: Decision, member: Member, device: DeviceState, common: Common) -> Decision:
        place = self._place_of(device)
        decision = self._without_detour(decision, member, device, common)
        if place.fixed:
            decision = _as_fixed(decision, member, place.fixed)
        else:
            decision = _with_trial(decision, common, member, measurements.untried(device.info, TOP_RUNG))
        decision = with_choice(decision, DeviceChoice(savings=savings(common, member, TOP, place.runnable)))
        decision = _with_passed_over(decision, self.ladder.measured)
        decision = _as_measured(decision, self.ladder)
        if not (device.info.camera and capabilities.knows_rungs(device)):
            return decision
        reading_mj = member.reading_mj[str(decision.option.precision)]
        return _with_pace(decision, member, budgets.for_answers_j(device), reading_mj)

    def _place_of(self, device: DeviceState) -> Place:
        if device.id in self._places:
            return self._places[device.id]
        if rungs := self.pinned.get(device.id):
            self._places[device.id] = self.ladder.pinned_place_of(device, rungs)
        else:
            self._places[device.id] = self.ladder.place_of(device, self.fixed.get(device.id))
        return self._places[device.id]

    def _without_detour(self, decision: Decision, member: Member, device: DeviceState, common: Common) -> Decision:
        """Add the rungs that a device waits for, and keep it on its own until then. Shared limits cannot wait."""
        place = self._place_of(device)
        runs = device.precision
        decision = _with_others(decision, common, member, place)
        chosen = str(decision.option.precision)
        heard_at = max(device.seen_at, device.report.received_at)
        since = device.choice.waits_since or heard_at
        may_wait = common.j_per_day is None and not common.least and heard_at - since < LONGEST_WAIT_S
        if place.fixed or place.own is None or chosen == runs or not may_wait:
            return decision
        is_early = _is_first_choice(decision, runs) and self.ladder.is_only_ahead(chosen, runs)
        would_pass_through = any(place.objections.get(name) in _SOON_GONE for name in decision.choice.wants.split())
        if not (is_early or would_pass_through):
            return decision
        (staying,) = BestThatFits().choose(common, [_staying_on(member, place.own)])
        if not set(member.limits.broken(staying.option.needs)) <= {ENERGY}:  # only an hour's energy is harmless
            return decision
        staying = with_choice(_with_others(staying, common, member, place), DeviceChoice(waits_since=since))
        return with_reason(staying, Reason(Code.AWAITS_TUNING, chosen)) if is_early else staying


def _overruled(objections: Mapping[str, Objection], fixed: str, runs: str) -> dict[str, Objection]:
    """Poor accuracy counts neither against a fixed rung, nor against the one that a device `runs` until then."""
    left = dict(objections)
    if left.get(fixed) not in PENDING:
        left.pop(fixed, None)
    if runs != fixed and left.get(runs) != UNMEASURED:
        left.pop(runs, None)
    return left


def expected_accuracies(rungs: Sequence[Precision], measured: Mapping[str, float]) -> dict[str, Expected]:
    """Return the accuracy of rungs, given from the top. Unlike precisions of one model, a lower one may be better.

    Of two with the same accuracy, the higher one wins, even against the one that a device runs now.
    """
    unknown = max(measured.values(), default=PRIOR_FP32)
    return {
        name: Expected(measured.get(name, unknown) - place * 2 * STAY, "rated" if name in measured else "prior")
        for place, name in enumerate(map(str, rungs))
    }


def _with_others(decision: Decision, common: Common, member: Member, place: Place) -> Decision:
    """Add the rungs that a device may not run, and those that it waits for, to its decision."""
    options = options_of(common, replace(member, precisions=tuple(place.runnable)))
    useless = _saving_nothing(common, member, options, place.objections) - {place.fixed}
    objections = {**place.objections, **dict.fromkeys(useless, SAVES_NOTHING)}
    barred = [each for each in options if objections.get(str(each.precision))]
    is_shared = common.j_per_day is not None or common.least
    wanted = options if is_shared else _wanted(member, options, objections, str(decision.option.precision))
    others = DeviceChoice(
        barred=[alternative_of(member, each) | _why(each, objections[str(each.precision)]) for each in barred],
        wants=place.fixed or " ".join(str(each.precision) for each in wanted),
    )
    decision = with_choice(decision, others)
    reason = _waiting_reason(decision, member, options)
    return with_reason(decision, reason) if reason else decision


def _down_to_chosen(decision: Decision) -> DeviceChoice:
    """A shared limit needs all rungs, but a device whose own rung fits does not wait for the lower ones."""
    wanted = decision.choice.wants.split()
    chosen = str(decision.option.precision)
    if not decision.feasible or chosen not in wanted:
        return decision.choice
    return decision.choice | DeviceChoice(wants=" ".join(wanted[: wanted.index(chosen) + 1]))


def _waiting_reason(decision: Decision, member: Member, options: Sequence[Option]) -> Reason | None:
    choice = _down_to_chosen(decision)
    if (awaited := choice.next_rung) and awaited.is_pending:
        return Reason(Code.AWAITS, awaited.precision)
    if closer := choice.closer_rung(str(decision.option.precision)):
        return _awaiting_closer(decision, member, next(each for each in options if str(each.precision) == closer))
    if awaited:
        return Reason(Code.NOT_OFFERED, awaited.precision, detail=awaited.objection)
    if _is_too_large(member, decision.option):
        return None  # its size is no guess, and the device may never get to time it
    unmade = [each.precision for each in choice.barred if each.is_pending]
    is_guess = unmade and not member.latency_ms and member.limits.broken(decision.option.needs)
    return Reason(Code.UNTIMED, unmade[0]) if is_guess else None


def _awaiting_closer(decision: Decision, member: Member, closer: Option) -> Reason:
    """A rung that saves little does not hold back advice on the budget, which may be too small ever to make it."""
    own = decision.option
    name = str(closer.precision)
    if member.limits.broken(own.needs) == (ENERGY,) and saves_little(member, own, closer):
        return replace(against(Code.NOTHING_FITS, member, own, ENERGY), rung=name, detail=IS_BEING_PREPARED)
    return Reason(Code.AWAITS_CLOSER, name)


def _saving_nothing(
    common: Common, member: Member, options: Sequence[Option], objections: Mapping[str, Objection]
) -> set[str]:
    """Find the rungs that would have to be trained first, although the device is predicted to run them no faster."""
    relative = common.relative_times(member.kernels)
    found = set[str]()
    fastest = inf
    for option in options:
        name = str(option.precision)
        objection = objections.get(name)
        is_unmade = needs_training(option.precision) and objection in {UNMEASURED, UNTRAINED}
        if is_unmade and option.source is Source.PREDICTED and relative[name] > (1 - EQUAL) * fastest:
            found.add(name)
        elif (not objection or objection in PENDING) and not _is_too_large(member, option):
            fastest = min(fastest, relative[name])
    return found


def _is_too_large(member: Member, option: Option) -> bool:
    return not {MEMORY, DOWNLOADS}.isdisjoint(member.limits.broken(option.needs))


def _as_measured(decision: Decision, ladder: Ladder) -> Decision:
    """Show the accuracy that devices measured, instead of the one by which rungs were ranked, and any large loss."""

    def shown(need: Alternative) -> Alternative:
        need |= Alternative(accuracy=ladder.measured.get(need.precision, need.accuracy))
        points = ladder.lost_points.get(need.precision)
        return need | Alternative(lost_points=points) if points else need

    choice = decision.choice
    return with_choice(
        decision, DeviceChoice(needs=list(map(shown, choice.needs)), barred=list(map(shown, choice.barred)))
    )


def _with_passed_over(decision: Decision, measured: Mapping[str, float]) -> Decision:
    """Do not call a rung the most accurate if another that fits has measured higher."""
    choice = decision.choice
    own = str(decision.option.precision)
    if choice.code not in {Code.BEST, Code.BETTER_EXCEEDS} or own not in measured:
        return decision
    fitting = [each.precision for each in choice.needs if not each.exceeds and each.precision in measured]
    best = max([own, *fitting], key=measured.__getitem__)
    return decision if best == own else with_reason(decision, Reason(Code.UNCLEAR_LEAD, best))


def _why(option: Option, objection: Objection) -> Alternative:
    is_pending = objection in PENDING
    is_unproven = needs_training(option.precision) and objection in {UNMEASURED, UNTRAINED}
    return Alternative(objection=str(objection), is_pending=is_pending, is_doubtful=is_unproven or not is_pending)


def _wanted(member: Member, options: Sequence[Option], objections: Mapping[str, Objection], runs: str) -> list[Option]:
    """Return the rungs to make and keep up to date for a device: its preferences, down to one that it would move to.

    A device that has not run any model yet waits, because its costs are only a guess.
    """
    worthwhile = [each for each in options if objections.get(str(each.precision)) != SAVES_NOTHING]
    if not (member.latency_ms and worthwhile):
        return []
    cheapest = min(worthwhile, key=lambda each: each.energy_mj)
    wanted = []
    for option in _by_preference(member, worthwhile):
        wanted.append(option)
        name = str(option.precision)
        is_tight = not (member.limits.broken(option.needs) or has_room(option, cheapest, member.limits))
        if name == runs or not (is_tight or objections.get(name) in _USELESS):
            break
    return wanted


def _by_preference(member: Member, options: Sequence[Option]) -> Iterator[Option]:
    """Yield the rungs that fit from the top, and then the others from the closest."""
    left = list(options)
    if kept := nearly_fitting(member, options):
        yield kept
    while left:
        option = left[nearest(member.limits, [each.needs for each in left], tie=0.0)]
        if member.limits.broken(option.needs):
            option = cheapest_sensible(member, left, option)
        left.remove(option)
        yield option


def _with_trial(decision: Decision, common: Common, member: Member, untried: Sequence[str]) -> Decision:
    """Give a device the top rung until it has tried it on these accelerators.

    A lower rung tells nothing about it: on a GPU, eight bits may cost less than four, and agree better with the CPU.
    """
    if not untried or decision.option.precision == TOP or TOP not in member.precisions:
        return decision
    option = next(each for each in options_of(common, member) if each.precision == TOP)
    if _is_too_large(member, option):
        return decision
    reason = Reason(Code.TRIAL, str(decision.option.precision), detail=", ".join(untried))
    decision = with_choice(replace(decision, option=option), DeviceChoice(backend=member.backends.get(TOP_RUNG, "")))
    return with_reason(decision, reason)


def _with_pace(decision: Decision, member: Member, answers_j: float | None, frame_mj: float) -> Decision:
    """Let a camera that exceeds its energy budget look less often. `answers_j` is for its frames and its network."""
    budget_j = answers_j or member.limits.j_per_day
    if budget_j is None or ENERGY not in member.limits.broken(decision.option.needs):
        return decision
    most = most_pictures(budget_j, decision.option.energy_mj + frame_mj)
    decision = with_choice(decision, DeviceChoice(most_per_day=most))
    if decision.choice.code in PREPARING:
        return decision
    bound = "about" if member.has_upkeep else "at most"
    limit_j = member.limits.j_per_day or 0.0
    return with_reason(decision, Reason(Code.PACED, limits=(ENERGY,), allowed=limit_j, count=most, detail=bound))


def _with_fixed_rung(member: Member, fixed: str, own: Precision | None) -> Member:
    """Pin a device to its fixed rung, or to its `own` until that is ready."""
    if own is None or fixed in map(str, member.precisions):
        return replace(member, pinned=fixed)
    return _staying_on(member, own)


def _staying_on(member: Member, own: Precision) -> Member:
    """Pin a device to the rung that it runs, which the ladder need not list."""
    precisions = tuple(dict.fromkeys([*member.precisions, own]))
    return replace(member, precisions=precisions, pinned=str(own))


def _as_fixed(decision: Decision, member: Member, fixed: str) -> Decision:
    option = decision.option
    if str(option.precision) != fixed:
        return with_reason(decision, Reason(Code.AWAITS_FIXED, fixed))
    if broken := member.limits.broken(option.needs):
        return with_reason(decision, against(Code.FIXED_EXCEEDS, member, option, broken[0]))
    return with_reason(decision, Reason(Code.FIXED))


def _is_first_choice(decision: Decision, runs: str) -> bool:
    """Whether the rung that a device `runs` is the highest that fits, so that only accuracy can take it elsewhere."""
    choice = decision.choice
    return choice.wants.split()[:1] == [runs] and any(
        need.precision == runs and not need.exceeds for need in choice.needs
    )
