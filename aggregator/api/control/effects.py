"""What a change does to each device, in figures and in sentences, with warnings of budgets that are too small."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from sqlalchemy import select

from bitfleet.aggregator.api.queries.pins import device_pin
from bitfleet.aggregator.api.views import some_of
from bitfleet.aggregator.api.views.changes import Change, ChangeAnswer, Choice, Effect, Revoke, SetPin, Unpin
from bitfleet.aggregator.api.views.pins import ModelEffect
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.health.pins import describe_lack, describe_old_agents
from bitfleet.aggregator.models import scores, versions
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.records import Alternative, DeviceChoice
from bitfleet.aggregator.planner.rungs import advice, reasons
from bitfleet.aggregator.planner.rungs.reasons import PREPARING, Code, at_least
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Export, Model
from bitfleet.common.number_formats import figure, plural
from bitfleet.protocol.costs.budget import J_PER_WH
from bitfleet.protocol.costs.day import Day
from bitfleet.protocol.costs.limits import ENERGY
from bitfleet.protocol.model.rungs import RungNamer, parse_rung
from bitfleet.protocol.wire.messages import Status

NEWEST_FILES: Final = 100
"""Older model files say little about today's accuracy."""

LARGE_LOSS: Final = 0.1
"""A loss of accuracy that deserves a warning: ten points."""
PARTICIPATION: Final = {
    "quarantine": "The fleet stops learning from {}. Quarantined devices keep their model.",
    "release": "The fleet learns from {} again.",
    "revoke": "The fleet loses {}. The model keeps what it has learned.",
    "forget": "The fleet loses {}.",
}
_SUCCESSOR: Final = "A board that joins under the name of a removed one gets its group and its budgets."
_NAMED_REMOVALS: Final = 5
"""Each of ten thousand devices may have another budget."""


# --- figures ---


def choice_of(session: JobSession, device: Device) -> Choice | None:
    """The precision that is chosen for a device."""
    need = _chosen(device)
    return _choice(session, device, need) if need else None


class Before(NamedTuple):
    """A device's precision and membership before a change, and the setting that the change removes."""

    choice: Choice | None
    removed: str
    is_revoked: bool


def effect_on(session: JobSession, device: Device, before: Before, named: RungNamer) -> Effect:
    """The effect on a device whose row has been changed."""
    choice = device.choice
    fixed = choice.alternative(device.precision if device.pinned_digest else device.fixed_rung)
    awaited = choice.alternative(choice.why["rung"]) if choice.code in {Code.AWAITS, Code.AWAITS_FIXED} else None
    day = budgets.day_at(device, awaited) if awaited else budgets.planned_day(device)
    better = None if fixed or awaited else _next_better(device)
    budget = budgets.budget_of(device)
    knows_idle = bool(device.report.idle_j_per_day) or not budgets.sleeps(device)
    knows_board = budget.includes_idle and device.has_info and knows_idle
    advised = advice.smallest_budget(device) if advice.is_too_small(device) and not _awaits_fitting(choice) else None
    return Effect(
        device=device.id,
        pictures=device.info_or_blank.samples,
        before=before.choice,
        after=choice_of(session, device),
        better=_choice(session, device, better) if better else None,
        needs_j_per_day=advised.j_per_day if advised and not fixed else None,
        smallest_budget=str(advised or ""),
        loss=advice.describe_loss(device, named),
        fits_answers=not advice.fits_no_precision(device),
        waiting_j_per_day=budgets.expected_waiting_j(device),
        is_waiting_measured=bool(budgets.measured_waiting_j(device)),
        awaited=_choice(session, device, awaited) if awaited else None,
        closer_rung=choice.why["rung"] if choice.code == Code.AWAITS_CLOSER else "",
        fixed=_choice(session, device, fixed) if fixed else None,
        fixed_exceeds=[each for each in fixed.exceeds if not _is_paced(device, each)] if fixed else [],
        pin=device_pin(session, device),
        pictures_per_day=round(day.pictures) if day else 0,
        idle_wh_per_day=budgets.idle_j(device) / J_PER_WH if knows_board else None,
        is_below_idle=budgets.is_below_idle(device),
        battery_days=budget.battery_days(_whole_board_j(device, day)) if knows_board else None,
        removed=before.removed,
        was_removed=before.is_revoked,
        is_offline=device.status == Status.OFFLINE,
    )


def _next_better(device: Device) -> Alternative | None:
    """Return the cheapest more accurate precision, if only the budget excludes it."""
    chosen = _chosen(device) or Alternative()
    accuracy = 1.0 if chosen.accuracy is None else chosen.accuracy
    excluded = (need for need in device.choice.needs if list(need.exceeds) == [ENERGY])
    better = (need for need in excluded if (need.accuracy or 0.0) > accuracy and need.energy_mj > chosen.energy_mj)
    return min(better, key=lambda need: need.j_per_day, default=None)


def _awaits_fitting(choice: DeviceChoice) -> bool:
    """Whether a rung that fits is yet to come, so that advice would be premature."""
    return choice.code in PREPARING and any(each.is_pending and not each.exceeds for each in choice.barred)


def _is_paced(device: Device, limit: str) -> bool:
    return limit == ENERGY and budgets.paces_itself(device)


def _whole_board_j(device: Device, day: Day | None) -> float:
    """Count the idle power that the board draws, and not what the budget would allow it."""
    return budgets.idle_j(device) + budgets.expected_waiting_j(device) + (day.pictures_j if day else 0.0)


def _chosen(device: Device) -> Alternative | None:
    return next((need for need in device.choice.needs if need.precision == device.precision), None)


def _choice(session: JobSession, device: Device, need: Alternative) -> Choice:
    session.enter(device.job)
    measured = session.once(_accuracies)
    precision = need.precision
    pictures = budgets.answers_per_day(device) if precision == device.precision else None
    day = budgets.day_at(device, need, pictures)
    if device.choice.is_on_ladder:
        is_known = need.accuracy_source == "rated" and not session.once(_has_too_few_pictures)
        measured = {precision: need.accuracy or 0.0} if is_known else {}
    return Choice(
        job=device.job,
        precision=precision,
        accuracy=measured.get(precision, need.accuracy) if measured else None,
        estimated=bool(measured) and precision not in measured,
        j_per_day=need.j_per_day,
        day_j=day.total_j,
        idle_j=day.idle_board.joules,
    )


def _has_too_few_pictures(session: JobSession) -> bool:
    top = versions.current(session)
    return scores.has_small_classes(top) and not scores.tested_accuracy(top)


def _accuracies(session: JobSession) -> dict[str, float | None]:
    rated = select(Export.precision, Export.accuracy).join(Model).where(Model.released, Export.accuracy.is_not(None))
    return dict(reversed(session.execute(rated.order_by(Export.version.desc()).limit(NEWEST_FILES)).all()))


# --- sentences ---


def describe_effects(change: Change, effects: list[Effect], fleet: FleetContext | None = None) -> ChangeAnswer:
    """The effects, and sentences about them; devices with the same outcome share a sentence."""
    if change.action in PARTICIPATION:
        return ChangeAnswer(effects=effects, summary=list(_participation(change, effects)))
    if isinstance(change, SetPin | Unpin):
        return describe_pin_effects(effects)
    if change.action == "set_training_budget":
        return ChangeAnswer(effects=effects, warnings=list(_removals(effects)))
    summary = []
    for same in _grouped(effects, _transition):
        named = _rung_namer_for(fleet, same)
        summary.append(f"{_names(same)}: {' '.join(_outcome(same, named))}")
    summary += _holds(effects)
    return ChangeAnswer(effects=effects, summary=summary, warnings=[*_removals(effects), *_warnings(effects)])


def _participation(change: Change, effects: Sequence[Effect]) -> Iterator[str]:
    if members := [each for each in effects if not each.was_removed]:
        yield PARTICIPATION[change.action].format(f"{plural(len(members), 'device')} with {_pictures(members)}")
    if removed := [each for each in effects if each.was_removed]:
        yield f"{_names(removed)} {'was' if len(removed) == 1 else 'were'} already removed."
    if change.action == "forget":
        yield f"A pretrained model forgets {_pictures(effects)}; one trained from scratch does not."
    if isinstance(change, Revoke):
        yield _SUCCESSOR


def _pictures(effects: Sequence[Effect]) -> str:
    return plural(sum(each.pictures for each in effects), "picture")


def _rung_namer_for(fleet: FleetContext | None, effects: Sequence[Effect]) -> RungNamer:
    """The pixels of the top rung are known if all these devices work for one pretrained job."""
    names = {each.after.job for each in effects if each.after}
    return rung_namer_of(fleet, names.pop()) if fleet and len(names) == 1 else str


def rung_namer_of(fleet: FleetContext, job: str) -> RungNamer:
    context = fleet.jobs.get(job)
    return context.job.rung_name if context else str


def _grouped(effects: Iterable[Effect], key: Callable[[Effect], Hashable]) -> Iterable[list[Effect]]:
    groups = defaultdict[Hashable, list[Effect]](list)
    for effect in effects:
        groups[key(effect)].append(effect)
    return groups.values()


def _transition(effect: Effect) -> Hashable:
    return effect.closer_rung, tuple(
        each and (each.job, each.precision) for each in (effect.before, effect.after, effect.better, effect.awaited)
    )


def _names(effects: Sequence[Effect]) -> str:
    return some_of([each.device for each in effects], 3)


def _outcome(same: Sequence[Effect], named: RungNamer) -> Iterator[str]:
    before = same[0].before
    after = same[0].after
    better = same[0].better
    if after is None:
        yield "no precision can be chosen yet."
        return
    energy = _range(each.after for each in same)
    if before is None or before.job != after.job:
        yield f"{_weights(after, named)} in job {after.job}, accuracy {_accuracy(after)}, {energy} J/day."
    elif before.precision == after.precision:
        yield f"still {_weights(after, named)}, accuracy {_accuracy(after)}, {energy} J/day."
    else:
        accuracy = _accuracy(after) if after.accuracy is None else f"{_accuracy(before)} → {_accuracy(after)}"
        yield f"{named(before.precision)} → {_weights(after, named)}, accuracy {accuracy}."
        yield _compared_days(same)
    if awaited := same[0].awaited:
        energy = _range(each.awaited for each in same)
        verb = "takes" if same[0].fixed else "fits with"
        yield f"{_weights(awaited, named)} {verb} {energy} J/day, and is used once devices have measured it."
    if closer := same[0].closer_rung:
        yield f"{named(closer)} comes closer to the limits, and is used once devices have found it useful."
    if better:
        gain = "" if better.accuracy is None else f" ({_accuracy(better)})"
        yield f"The next better precision, {named(better.precision)}{gain}, needs {_as_budget(same)}."
    if pictures := [each.pictures_per_day for each in same if each.pictures_per_day]:
        yield f"That is for {_between(pictures)} pictures a day."
    if days := [each.battery_days for each in same if each.battery_days]:
        yield f"The battery lasts about {_between([round(each, 1) for each in days])} days (modelled)."


def _compared_days(same: Sequence[Effect]) -> str:
    """Only a budget in watt-hours counts idle power, so a change of unit is compared without it."""
    pairs = [(each.before, each.after) for each in same if each.before and each.after]
    if all(bool(before.idle_j) == bool(after.idle_j) for before, after in pairs):
        return f"Whole day: {_range(each.before for each in same)} → {_range(each.after for each in same)} J/day."
    before_j = _between([before.day_j - before.idle_j for before, _ in pairs])
    after_j = _between([after.day_j - after.idle_j for _, after in pairs])
    return f"Whole day without idle power: {before_j} → {after_j} J/day."


def _as_budget(same: Sequence[Effect]) -> str:
    """Format the day at the next better precision, so that it can be typed as a budget."""
    day_j = max(each.better.day_j for each in same if each.better)
    in_watt_hours = all(each.idle_wh_per_day for each in same)
    return f"{at_least(day_j / J_PER_WH)} Wh a day" if in_watt_hours else f"{at_least(day_j)} J/day"


def _removals(effects: Sequence[Effect]) -> Iterator[str]:
    groups = list(_grouped((each for each in effects if each.removed), lambda each: each.removed))
    for same in groups[:_NAMED_REMOVALS]:
        yield f"{_names(same)} {'loses its' if len(same) == 1 else 'lose their'} {same[0].removed}."
    if others := [each for same in groups[_NAMED_REMOVALS:] for each in same]:
        yield f"The same goes for {_names(others)}, with other values."


def _warnings(effects: Sequence[Effect]) -> Iterator[str]:
    if idling := [each for each in effects if each.is_below_idle]:
        idle_wh = _between([each.idle_wh_per_day or 0.0 for each in idling])
        yield (
            f"Idle power alone exceeds the budget of {_names(idling)}, with about {idle_wh} Wh a day. No model can"
            " change that: let the board sleep between pictures with --sleep."
        )
    yield from _excesses(effects)
    short = [each for each in effects if each.needs_j_per_day and not each.is_below_idle]
    for same in _grouped(short, lambda each: each.fits_answers):
        yield " ".join(_too_small(same))
    if losing := [each for each in effects if each.loss]:
        example = f" on {losing[0].device}," if len(losing) > 1 else ""
        yield f"This budget costs {_names(losing)} much accuracy:{example} {losing[0].loss}."
    if harmed := [each for each in effects if not each.loss and _loss(each.before, each.after) > LARGE_LOSS]:
        yield f"Accuracy falls by more than {100 * LARGE_LOSS:.0f} points on {_names(harmed)}."


def _excesses(effects: Sequence[Effect]) -> Iterator[str]:
    exceeding = (each for each in effects if each.fixed_exceeds)
    for same in _grouped(exceeding, lambda each: (_is_pinned(each), *each.fixed_exceeds)):
        yield reasons.fixed_rung_exceeds(_names(same), same[0].fixed_exceeds, is_pinned=_is_pinned(same[0]))


def _too_small(same: Sequence[Effect]) -> Iterator[str]:
    if same[0].fits_answers:
        yield f"The budget of {_names(same)} leaves little to spare for labels and new models."
    else:
        yet = " yet" if all(each.awaited for each in same) else ""
        yield f"No precision fits the budget of {_names(same)}{yet}."
    neediest = max(same, key=lambda each: (each.needs_j_per_day or 0.0) + J_PER_WH * (each.idle_wh_per_day or 0.0))
    if neediest.waiting_j_per_day:
        takes = "takes" if neediest.is_waiting_measured else "is predicted to take"
        yield f"The idle agent {takes} {figure(neediest.waiting_j_per_day)} J/day."
    yield reasons.describe_smallest_budget(neediest.smallest_budget)


def _loss(before: Choice | None, after: Choice | None) -> float:
    if not (before and after and before.job == after.job) or before.accuracy is None or after.accuracy is None:
        return 0.0
    return before.accuracy - after.accuracy


def _weights(choice: Choice, named: RungNamer) -> str:
    return f"{named(choice.precision)} ({parse_rung(choice.precision).weight_bits}-bit weights)"


def _accuracy(choice: Choice) -> str:
    if choice.accuracy is None:
        return "not measured"
    return f"an estimated {choice.accuracy:.0%}" if choice.estimated else f"{choice.accuracy:.1%}"


def _range(choices: Iterable[Choice | None]) -> str:
    return _between([each.day_j for each in choices if each])


def _between(values: Sequence[float]) -> str:
    return "–".join(dict.fromkeys((figure(min(values)), figure(max(values)))))


# --- sentences about pins ---


def describe_pin_effects(effects: list[Effect]) -> ChangeAnswer:
    """The accuracy of a `Choice` is that of its rung's newest version, so these sentences do without it."""
    by_model = defaultdict[ModelEffect, list[Effect]](list)
    for effect in effects:
        if effect.model:
            by_model[replace(effect.model, lacking=tuple(effect.model.lacking), has_arrived=False)].append(effect)
    summary = [f"{_names(same)}: {_next_model(model)}." for model, same in by_model.items()]
    warnings = list(_excesses(effects))
    lacks = {(model.gets, tuple(model.lacking)) for model in by_model if model.lacking}
    warnings += [f"Version {version} {describe_lack(classes)}." for version, classes in sorted(lacks)]
    if too_old := [each.device for each in effects if each.pin and each.pin.is_agent_too_old]:
        warnings.append(f"{describe_old_agents(too_old)}.")
    if stuck := [each for each in effects if _is_pinned(each) and each.model and each.model.gets is None]:
        warnings.append(f"The pin has no file for {_names(stuck)}, so no new model arrives there.")
    return ChangeAnswer(effects=effects, summary=summary, warnings=warnings)


def _holds(effects: Sequence[Effect]) -> Iterator[str]:
    """Say why another change leaves these devices with their model."""
    for same in _grouped(filter(_is_pinned, effects), _pinned_version):
        yield f"A pin holds {_names(same)} at version {_pinned_version(same[0])}."


def _pinned_version(effect: Effect) -> int | None:
    return effect.pin.version if effect.pin else None


def _is_pinned(effect: Effect) -> bool:
    return _pinned_version(effect) is not None


def _next_model(model: ModelEffect) -> str:
    if model.gets is None:
        return "no file yet"
    change = f"version {model.gets}" if model.runs is None else f"version {model.runs} → {model.gets}"
    if model.runs == model.gets:
        change = f"still version {model.gets}"
    return f"{change}, {model.rung}" + (f", accuracy {model.accuracy}" if model.accuracy else "")
