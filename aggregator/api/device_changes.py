"""Applies or previews a change of budget, group, quarantine or membership for several devices in one transaction."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from math import isfinite
from typing import Final

from sqlalchemy import func, select

from aggregator import devices
from aggregator.allocation import advice, allowance
from aggregator.allocation.explain import at_least, figure
from aggregator.allocation.limits import ENERGY
from aggregator.api.bulk_schemas import (
    Change,
    ChangeAnswer,
    Choice,
    Effect,
    Release,
    Revoke,
    SetBudget,
    SetGroup,
    SetQuarantine,
)
from aggregator.api.words import some_of
from aggregator.budgets import training_budget, usage
from aggregator.context import FleetContext, JobContext
from aggregator.devices import suggestion
from aggregator.errors import CommandRefused, Fault
from aggregator.ladder import assignment, forgetting, other_network
from aggregator.members import certificates, labels, placing
from aggregator.models import exports, stored_accuracy, versions
from aggregator.storage.records import Alternative, DeviceChoice
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device, Export, Model, Task
from aggregator.tasks import mark_missed, quarantine
from protocol.cli.text import plural
from protocol.costs.budget import J_PER_WH, MAINS_J_PER_DAY, Budget
from protocol.model._rung_names import RungNamer
from protocol.model.rungs import parse_rung
from protocol.wire.tasks import KEEPS_BUDGET

LARGE_LOSS: Final = 0.1
"""A loss of accuracy that deserves a warning: ten points."""
NEWEST_FILES: Final = 100
"""Older model files say little about today's accuracy."""
PARTICIPATION: Final = {
    "quarantine": "The fleet stops learning from {}. Quarantined devices keep their model.",
    "release": "The fleet learns from {} again.",
    "revoke": "The fleet loses {}. The model keeps what it has learned.",
    "forget": "The fleet loses {}. A pretrained model forgets these pictures; one trained from scratch does not.",
}


def preview(fleet: FleetContext, ids: Sequence[str], change: Change) -> ChangeAnswer:
    """What `apply` would return now. It only reads, so any thread may call it."""
    change = checked(change)
    with fleet.store.reading() as session:
        rows = _affected(session, ids, change)
        before = _choices(session, rows)
        warnings = list(_shortages(session, fleet, rows, change))
        session.expunge_all()  # changes to the rows now stay in memory
        match change:
            case SetBudget(action="set_budget"):
                _set_budget(session, fleet, rows, _budget(change))
            case SetGroup():
                job = fleet.job_of_group(change.group)
                moved = [row for row in rows if row.job != job]
                for row in moved:
                    row.job = job
                    row.precision = ""
                    row.choice = DeviceChoice()
                _choose(session, fleet, moved)
        return _answer(session, fleet, change, rows, before, warnings)


def apply(fleet: FleetContext, ids: Sequence[str], change: Change) -> ChangeAnswer:
    """Change all the devices, or none.

    Raises:
        CommandRefused: a device is unknown, a value is invalid, or there is no device to release.
    """
    if isinstance(change, SetQuarantine) and not change.reason:  # a preview needs none
        raise CommandRefused(Fault.INVALID, "give a reason for the quarantine")
    change = checked(change)
    with fleet.store.transaction() as session:
        rows = _affected(session, ids, change)
        before = _choices(session, rows)
        warnings = list(_shortages(session, fleet, rows, change))
        match change:
            case SetBudget(action="set_budget"):
                for row in _in_batches(session, _set_budget(session, fleet, rows, _budget(change))):
                    exports.offer_model(session, placing.enter(session, fleet, row), row)
            case SetBudget():
                _set_training_budget(session, fleet, rows, _budget(change))
            case SetGroup():
                _set_group(session, fleet, rows, change.group)
            case _:
                with session.no_autoflush:
                    for row in _in_batches(session, rows):
                        _change_one(session, placing.enter(session, fleet, row), row, change)
        answer = _answer(session, fleet, change, rows, before, warnings)
    if isinstance(change, Revoke):
        disconnect(fleet, rows)
    return answer


def _in_batches(session: JobSession, rows: Sequence[Device]) -> Iterator[Device]:
    """Flush now and then: a flush per device is slow, and so is `JobSession.get` with thousands of pending rows."""
    for begin in range(0, len(rows), placing.BATCH):
        yield from rows[begin : begin + placing.BATCH]
        session.flush()


def checked(change: Change) -> Change:
    match change:
        case SetBudget(joules_per_day=float(joules)) if not (isfinite(joules) and joules >= 0):
            name = "budget" if change.action == "set_budget" else "training budget"
            raise CommandRefused(Fault.INVALID, f"{name} = {joules} J/day: expected 0 or more")
        case SetGroup():
            return change.model_copy(update={"group": labels.checked(change.group, "group")})
    return change


def _budget(change: SetBudget) -> Budget | None:
    typed = change.joules_per_day
    if not isinstance(typed, str):
        return None if typed is None else Budget(joules=min(typed, MAINS_J_PER_DAY))
    if change.action == "set_training_budget":
        raise CommandRefused(Fault.CONFLICT, f"training budget = {typed!r}: expected joules a day")
    return Budget.parse(typed)


def not_members(names: Sequence[str], hint: str = "") -> CommandRefused:
    quoted = some_of([repr(name) for name in names])
    subject = f"device {quoted} is not a member" if len(names) == 1 else f"devices {quoted} are not members"
    return CommandRefused(Fault.NOT_FOUND, f"{subject} of the fleet{hint}")


def _affected(session: JobSession, ids: Sequence[str], change: Change) -> Sequence[Device]:
    rows = session.scalars(select(Device).where(Device.id.in_(ids)).order_by(Device.id)).all()
    if unknown := sorted(set(ids) - {row.id for row in rows}):
        raise not_members(unknown, suggestion(session, unknown[0]))
    if isinstance(change, Release) and not (rows := [row for row in rows if row.quarantined]):
        subject = f"device {ids[0]!r} is not" if len(ids) == 1 else "none of these devices is"
        raise CommandRefused(Fault.CONFLICT, f"{subject} in quarantine")
    return rows


def _choices(session: JobSession, rows: Sequence[Device]) -> list[Choice | None]:
    return [choice_of(session, row) for row in rows]


def _answer(
    session: JobSession,
    fleet: FleetContext,
    change: Change,
    rows: Sequence[Device],
    before: Sequence[Choice | None],
    warnings: list[str],
) -> ChangeAnswer:
    effects = [
        effect_on(session, row, earlier, _rung_namer_of(fleet, row.job))
        for row, earlier in zip(rows, before, strict=True)
    ]
    answer = describe(change, effects, fleet)
    answer.warnings += warnings
    if change.action == "set_budget":
        advised = (other_network.advise(session, *each) for each in _by_job(session, fleet, rows))
        answer.warnings += filter(None, advised)
    return answer


def _by_job(
    session: JobSession, fleet: FleetContext, rows: Sequence[Device]
) -> Iterator[tuple[JobContext, list[Device]]]:
    """Members by job; the session enters each job in turn."""
    for name, context in fleet.jobs.items():
        if members := [row for row in rows if row.job == name and not row.revoked]:
            session.enter(name)
            yield context, members


def _shortages(session: JobSession, fleet: FleetContext, rows: Sequence[Device], change: Change) -> Iterator[str]:
    """A warning for each job that the change leaves with too few devices."""
    if isinstance(change, SetGroup):
        rows = [row for row in rows if row.job != fleet.job_of_group(change.group)]
    elif not isinstance(change, SetQuarantine | Revoke):
        return
    if fleet.root or fleet.leaves:  # devices of other aggregators count, too
        return
    for context, leaving in _by_job(session, fleet, [row for row in rows if not row.quarantined]):
        active = select(func.count()).where(devices.belongs(session), Device.quarantined == "")
        left = (session.scalar(active) or 0) - len(leaving)
        needed = context.job.min_devices
        if left < needed:
            yield f"This leaves job {context.name} with {plural(left, 'device')}, and a round needs {needed}."


def _choose(session: JobSession, fleet: FleetContext, rows: Sequence[Device]) -> list[Device]:
    """Choose precisions again, and return the devices for which that is possible."""
    chosen = []
    for context, members in _by_job(session, fleet, [row for row in rows if row.has_info]):
        assignment.assign(session, context.job, *members)
        chosen += members
    return chosen


def _set_budget(
    session: JobSession, fleet: FleetContext, rows: Sequence[Device], budget: Budget | None
) -> list[Device]:
    for row in rows:
        allowance.set_budget(row, budget)
    usage.renew(session, rows, fleet.clock())
    return _choose(session, fleet, rows)


def _set_training_budget(
    session: JobSession, fleet: FleetContext, rows: Sequence[Device], budget: Budget | None
) -> None:
    with session.no_autoflush:
        for row in _in_batches(session, rows):
            training_budget.set_limit(session, row.id, None if budget is None else budget.joules)
    for row in _in_batches(session, [row for row in rows if KEEPS_BUDGET in row.info_or_blank.codecs]):
        exports.offer_model(session, placing.enter(session, fleet, row), row)


def _set_group(session: JobSession, fleet: FleetContext, rows: Sequence[Device], group: str) -> None:
    for row in rows:
        row.group = group
    placing.welcome(session, fleet, [row for row in rows if placing.place(session, fleet, row)])


def _change_one(session: JobSession, context: JobContext, row: Device, change: Change) -> None:
    match change:
        case SetQuarantine():
            quarantine.shut_out(session, context, row, change.reason)
        case Release():
            quarantine.release(row, context.fleet.clock())
        case Revoke(action="revoke"):
            revoke(session, context.fleet, row)
        case Revoke():
            if not row.revoked:  # revoking again would invalidate the join token of its replacement
                revoke(session, context.fleet, row)
            forgetting.forget(session, context, row)


def revoke(session: JobSession, fleet: FleetContext, row: Device) -> None:
    """Mark a device as removed; `disconnect` follows after the commit."""
    row.revoked = True
    row.released_at = fleet.clock()
    certificates.revoke(session, row.id, fleet.clock())
    mark_missed(session, Task.device == row.id)


def disconnect(fleet: FleetContext, rows: Sequence[Device]) -> None:
    for row in rows:
        fleet.jobs[row.job].uploads.drop(row.id)
    fleet.disconnect(*(row.id for row in rows))


def choice_of(session: JobSession, device: Device) -> Choice | None:
    """The precision that is chosen for a device."""
    need = _chosen(device)
    return _choice(session, device, need) if need else None


def effect_on(session: JobSession, device: Device, before: Choice | None, named: RungNamer = str) -> Effect:
    """The effect on a device whose row has been changed."""
    chosen = _chosen(device) or Alternative()
    excluded = [need for need in device.choice.needs if list(need.exceeds) == [ENERGY]]
    accuracy = 1.0 if chosen.accuracy is None else chosen.accuracy
    better = [need for need in excluded if (need.accuracy or 0.0) > accuracy]
    awaited = device.choice.awaited(device.precision)
    budget = allowance.budget_of(device)
    waiting_j = allowance.waiting_j(device)
    answers_j = awaited.j_per_day if awaited else allowance.answers_j(device)
    knows_idle = bool(device.report.idle_j_per_day) or not allowance.sleeps(device)
    knows_board = budget.includes_idle and device.has_info and knows_idle
    advised = advice.smallest_budget(device) if advice.is_too_small(device) else None
    return Effect(
        device=device.id,
        pictures=device.info_or_blank.samples,
        before=before,
        after=choice_of(session, device),
        better=_choice(session, device, min(better, key=lambda need: need.j_per_day)) if better else None,
        needs_j_per_day=advised.j_per_day if advised else None,
        smallest_budget=str(advised or ""),
        loss=advice.describe_loss(device, named),
        fits_answers=not advice.fits_no_precision(device),
        waiting_j_per_day=allowance.expected_waiting_j(device),
        is_waiting_measured=bool(allowance.measured_waiting_j(device)),
        awaited=_awaited(device, awaited) if awaited else None,
        closer_rung=device.choice.closer_rung(device.precision),
        pictures_per_day=device.choice.inferences_per_day if awaited else allowance.answers_per_day(device),
        idle_wh_per_day=allowance.idle_j(device) / J_PER_WH if knows_board else None,
        is_below_idle=allowance.is_below_idle(device),
        battery_days=budget.battery_days(waiting_j + answers_j) if knows_board else None,
    )


def _awaited(device: Device, need: Alternative) -> Choice:
    return Choice(job=device.job, precision=need.precision, accuracy=None, estimated=False, j_per_day=need.j_per_day)


def _chosen(device: Device) -> Alternative | None:
    return next((need for need in device.choice.needs if need.precision == device.precision), None)


def _choice(session: JobSession, device: Device, need: Alternative) -> Choice:
    session.enter(device.job)
    measured = session.once(_accuracies)
    precision = need.precision
    if device.choice.is_on_ladder:
        is_known = need.accuracy_source == "rated" and not session.once(_has_too_few_pictures)
        measured = {precision: need.accuracy or 0.0} if is_known else {}
    return Choice(
        job=device.job,
        precision=precision,
        accuracy=measured.get(precision, need.accuracy) if measured else None,
        estimated=bool(measured) and precision not in measured,
        j_per_day=need.j_per_day,
    )


def _has_too_few_pictures(session: JobSession) -> bool:
    top = versions.current(session)
    return stored_accuracy.has_small_classes(top) and not stored_accuracy.tested(top)


def _accuracies(session: JobSession) -> dict[str, float | None]:
    rated = select(Export.precision, Export.accuracy).join(Model).where(Model.released, Export.accuracy.is_not(None))
    return dict(reversed(session.execute(rated.order_by(Export.version.desc()).limit(NEWEST_FILES)).all()))


def describe(change: Change, effects: list[Effect], fleet: FleetContext | None = None) -> ChangeAnswer:
    """The effects, and sentences about them; devices with the same outcome share a sentence."""
    if change.action in PARTICIPATION:
        whom = f"{plural(len(effects), 'device')} with {plural(sum(each.pictures for each in effects), 'picture')}"
        return ChangeAnswer(effects=effects, summary=[PARTICIPATION[change.action].format(whom)])
    if change.action == "set_training_budget":
        return ChangeAnswer(effects=effects)
    summary = []
    for same in _grouped(effects, _transition):
        named = _rung_namer_for(fleet, same)
        summary.append(f"{_names(same)}: {' '.join(_outcome(same, named))}")
    return ChangeAnswer(effects=effects, summary=summary, warnings=list(_warnings(effects)))


def _rung_namer_for(fleet: FleetContext | None, effects: Sequence[Effect]) -> RungNamer:
    """The pixels of the top rung are known if all these devices work for one pretrained job."""
    names = {each.after.job for each in effects if each.after}
    return _rung_namer_of(fleet, names.pop()) if fleet and len(names) == 1 else str


def _rung_namer_of(fleet: FleetContext, job: str) -> RungNamer:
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
        yield f"still {_weights(after, named)}, accuracy {_accuracy(after)}."
    else:
        accuracy = _accuracy(after) if after.accuracy is None else f"{_accuracy(before)} → {_accuracy(after)}"
        earlier = _range(each.before for each in same)
        yield f"{named(before.precision)} → {_weights(after, named)}, accuracy {accuracy}, {earlier} → {energy} J/day."
    if awaited := same[0].awaited:
        energy = _range(each.awaited for each in same)
        yield f"{_weights(awaited, named)} fits with {energy} J/day, and is used once devices have measured it."
    if closer := same[0].closer_rung:
        yield f"{named(closer)} comes closer to the limits, and is used once devices have found it useful."
    if better:
        needed = at_least(max(each.better.j_per_day for each in same if each.better))
        gain = "" if better.accuracy is None else f" ({_accuracy(better)})"
        part = " for the network alone" if same[0].waiting_j_per_day else ""
        yield f"The next better precision, {named(better.precision)}{gain}, needs {needed} J/day{part}."
    if pictures := [each.pictures_per_day for each in same if each.pictures_per_day]:
        yield f"That is for {_between(pictures)} pictures a day."
    if days := [each.battery_days for each in same if each.battery_days]:
        yield f"The battery lasts about {_between([round(each, 1) for each in days])} days (modelled)."


def _warnings(effects: Sequence[Effect]) -> Iterator[str]:
    if idling := [each for each in effects if each.is_below_idle]:
        idle_wh = _between([each.idle_wh_per_day or 0.0 for each in idling])
        yield (
            f"Idle power alone exceeds the budget of {_names(idling)}, with about {idle_wh} Wh a day. No model can"
            " change that: let the board sleep between pictures with --sleep."
        )
    short = [each for each in effects if each.needs_j_per_day and not each.is_below_idle]
    for same in _grouped(short, lambda each: each.fits_answers):
        yield " ".join(_too_small(same))
    if losing := [each for each in effects if each.loss]:
        example = f" on {losing[0].device}," if len(losing) > 1 else ""
        yield f"This budget costs {_names(losing)} much accuracy:{example} {losing[0].loss}."
    if harmed := [each for each in effects if not each.loss and _loss(each.before, each.after) > LARGE_LOSS]:
        yield f"Accuracy falls by more than {100 * LARGE_LOSS:.0f} points on {_names(harmed)}."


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
    yield f"The smallest budget that works is {neediest.smallest_budget}."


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
    return _between([each.j_per_day for each in choices if each])


def _between(values: Sequence[float]) -> str:
    return "–".join(dict.fromkeys((figure(min(values)), figure(max(values)))))
