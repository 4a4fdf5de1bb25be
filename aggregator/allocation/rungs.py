"""Allocate on a ladder, where a device may run only rungs whose accuracy is measured and better than guessing."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Final

from bitfleet.aggregator.allocation.accuracy import PRIOR_FP32, Expected
from bitfleet.aggregator.allocation.decisions import Decision, against, with_choice, with_reason
from bitfleet.aggregator.allocation.limits import EQUAL, nearest
from bitfleet.aggregator.allocation.objections import (
    BEHIND,
    GUESSING,
    NEVER_TRAINED,
    SAVES_NOTHING,
    UNMEASURED,
    UNTRAINED,
    WITHDRAWN,
    Objection,
)
from bitfleet.aggregator.allocation.options import STAY, Common, Member, Option, has_room, options_of
from bitfleet.aggregator.allocation.over_budget import cheapest_sensible, nearly_fitting, saves_little
from bitfleet.aggregator.allocation.reasons import PREPARING, Code, Reason
from bitfleet.aggregator.allocation.rules import alternative_of
from bitfleet.aggregator.allocation.savings import savings
from bitfleet.aggregator.allocation.wording import IS_BEING_PREPARED
from bitfleet.aggregator.storage.records import Alternative, DeviceChoice
from bitfleet.protocol.costs.budget import most_pictures
from bitfleet.protocol.costs.inference import Source
from bitfleet.protocol.costs.limits import DOWNLOADS, ENERGY, MEMORY
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import needs_training

PENDING: Final = frozenset({UNMEASURED, UNTRAINED, BEHIND, WITHDRAWN})
"""Objections that go away by themselves when a device needs the rung."""
_USELESS: Final = frozenset({GUESSING, UNTRAINED, NEVER_TRAINED})


def expected(rungs: Sequence[Precision], measured: Mapping[str, float]) -> dict[str, Expected]:
    """Return the accuracy of rungs, given from the top. Unlike precisions of one model, a lower one may be better.

    Of two with the same accuracy, the higher one wins, even against the one that a device runs now.
    """
    unknown = max(measured.values(), default=PRIOR_FP32)
    return {
        name: Expected(measured.get(name, unknown) - place * 2 * STAY, "rated" if name in measured else "prior")
        for place, name in enumerate(map(str, rungs))
    }


def with_others(
    decision: Decision,
    common: Common,
    member: Member,
    rungs: Sequence[Precision],
    objections: Mapping[str, Objection],
    fixed: str = "",
) -> Decision:
    """Add the rungs that a device may not run, and those that it waits for, to its decision.

    Args:
        decision: the choice among the rungs that it may run.
        common: the fleet's inputs.
        member: the device's inputs.
        rungs: all that it could run, from the top.
        objections: why no device may run a rung, by name.
        fixed: the rung that an operator has chosen for it, if any.
    """
    options = options_of(common, replace(member, precisions=tuple(rungs)))
    useless = _saving_nothing(common, member, options, objections) - {fixed}
    objections = {**objections, **dict.fromkeys(useless, SAVES_NOTHING)}
    barred = [each for each in options if objections.get(str(each.precision))]
    is_shared = common.j_per_day is not None or common.least
    wanted = options if is_shared else _wanted(member, options, objections, str(decision.option.precision))
    others = DeviceChoice(
        barred=[alternative_of(member, each) | _why(each, objections[str(each.precision)]) for each in barred],
        wants=fixed or " ".join(str(each.precision) for each in wanted),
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


def with_savings(
    decision: Decision, common: Common, member: Member, top: Precision, rungs: Sequence[Precision]
) -> Decision:
    """Add what each of the lower rungs saves by its pixels and by its bits."""
    return with_choice(decision, DeviceChoice(savings=savings(common, member, top, rungs)))


def as_measured(decision: Decision, measured: Mapping[str, float]) -> Decision:
    """Show the accuracy that devices measured, instead of the one by which rungs were ranked."""

    def shown(needs: Sequence[Alternative]) -> list[Alternative]:
        return [need | Alternative(accuracy=measured.get(need.precision, need.accuracy)) for need in needs]

    choice = decision.choice
    return with_choice(decision, DeviceChoice(needs=shown(choice.needs), barred=shown(choice.barred)))


def with_losses(decision: Decision, lost_points: Mapping[str, int]) -> Decision:
    """Mark the rungs that are far less accurate than the best."""

    def marked(need: Alternative) -> Alternative:
        points = lost_points.get(need.precision)
        return need | Alternative(lost_points=points) if points else need

    choice = decision.choice
    losses = DeviceChoice(needs=list(map(marked, choice.needs)), barred=list(map(marked, choice.barred)))
    return with_choice(decision, losses)


def with_passed_over(decision: Decision, member: Member, measured: Mapping[str, float]) -> Decision:  # noqa: ARG001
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


def with_trial(decision: Decision, common: Common, member: Member, top: Precision, untried: Sequence[str]) -> Decision:
    """Give a device the top rung until it has tried it on these accelerators.

    A lower rung tells nothing about it: on a GPU, eight bits may cost less than four, and agree better with the CPU.
    """
    if not untried or decision.option.precision == top or top not in member.precisions:
        return decision
    option = next(each for each in options_of(common, member) if each.precision == top)
    if _is_too_large(member, option):
        return decision
    reason = Reason(Code.TRIAL, str(decision.option.precision), detail=", ".join(untried))
    decision = with_choice(replace(decision, option=option), DeviceChoice(backend=member.backends.get(str(top), "")))
    return with_reason(decision, reason)


def with_pace(decision: Decision, member: Member, answers_j: float | None = None, frame_mj: float = 0.0) -> Decision:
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
