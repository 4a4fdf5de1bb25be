"""Applies or previews a change of devices' budget, rung, pin, group, quarantine or membership, in one transaction."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from math import isfinite

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.control.effects import Before, choice_of, describe_effects, effect_on, rung_namer_of
from bitfleet.aggregator.api.control.pin_effects import with_models
from bitfleet.aggregator.api.views import outcomes, some_of
from bitfleet.aggregator.api.views.changes import (
    Change,
    ChangeAnswer,
    Effect,
    Release,
    Revoke,
    SetBudget,
    SetGroup,
    SetPin,
    SetQuarantine,
    SetRung,
    Unpin,
)
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.devices import suggestion
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members import credentials, display_names, joining
from bitfleet.aggregator.models import exports, pins, versions
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.pins import LATEST, Pin, strongest_pin
from bitfleet.aggregator.planner.round_cost import stated_training_j
from bitfleet.aggregator.scheduler import balance, decisions, energy_ledger, pinning, quarantine
from bitfleet.aggregator.scheduler.ladder import forgetting, network_advice, requests
from bitfleet.aggregator.scheduler.tasks import mark_missed
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Task
from bitfleet.common.number_formats import plural
from bitfleet.common.spelling import spell
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY, Budget
from bitfleet.protocol.wire.tasks import KEEPS_BUDGET


def preview(fleet: FleetContext, ids: Sequence[str], change: Change) -> ChangeAnswer:
    """What `apply` would return now. It only reads, so any thread may call it."""
    change = checked(change)
    with fleet.store.reading() as session:
        rows = _affected(session, ids, change)
        before = _before(session, rows, change)
        warnings = _warnings(session, fleet, rows, change)
        session.expunge_all()  # changes to the rows now stay in memory
        match change:
            case SetBudget(action="set_budget"):
                _set_budget(session, fleet, rows, change.budget)
            case SetRung():
                _set_rung(session, fleet, rows, change.rung)
            case SetPin() | Unpin():
                _set_pin(session, fleet, rows, change)
            case SetGroup():
                job = fleet.job_of_group(change.group)
                moved = [row for row in rows if row.job != job]
                for row in moved:
                    joining.start_afresh(row, job)
                for row in rows:
                    row.group = change.group
                _choose(
                    session, fleet, sorted({*moved, *_under_other_pins(session, fleet, rows)}, key=lambda row: row.id)
                )
        return answer_for(session, fleet, change, rows, _effects(session, fleet, rows, before, change), warnings)


def apply(fleet: FleetContext, ids: Sequence[str], change: Change) -> ChangeAnswer:
    """Change all the devices, or none.

    Raises:
        CommandRefused: a device is unknown or removed, a value is invalid, or there is no device to release.
    """
    change = checked_for_apply(change)
    with fleet.store.transaction() as session:
        rows = _affected(session, ids, change)
        pending = entries.PENDING_CHANGE.get(session, entries.FLEET)
        if pending and not (isinstance(change, Revoke) or set(ids).isdisjoint(pending.devices)):
            raise still_changing(pending)
        warnings = _warnings(session, fleet, rows, change)
        answer = answer_for(session, fleet, change, rows, apply_to(session, fleet, rows, change), warnings)
    if isinstance(change, Revoke):
        disconnect(fleet, rows)
    return answer


def apply_to(session: JobSession, fleet: FleetContext, rows: Sequence[Device], change: Change) -> list[Effect]:
    before = _before(session, rows, change)
    match change:
        case SetBudget(action="set_budget"):
            _offer(session, fleet, _set_budget(session, fleet, rows, change.budget))
        case SetRung():
            _offer(session, fleet, _set_rung(session, fleet, rows, change.rung))
            _share_what_is_left(session, fleet, rows)
        case SetPin() | Unpin():
            _offer(session, fleet, _set_pin(session, fleet, rows, change))
            _share_what_is_left(session, fleet, rows)
        case SetBudget():
            _set_training_budget(session, fleet, rows, change.budget)
        case SetGroup():
            _set_group(session, fleet, rows, change.group)
        case _:
            with session.no_autoflush:
                for row in _in_batches(session, rows):
                    _change_one(session, joining.enter_job_of(session, fleet, row), row, change)
    _settle_stopped_changes(session, {row.id for row in rows}, change)
    return _effects(session, fleet, rows, before, change)


def _share_what_is_left(session: JobSession, fleet: FleetContext, rows: Sequence[Device]) -> None:
    """Under a limit for the whole job, the other devices choose again."""
    for context, _ in _by_job(session, fleet, rows):
        if context.job.chooses_together:
            context.has_new_scores = True
            context.chosen_for = None


def _settle_stopped_changes(session: JobSession, ids: set[str], change: Change) -> None:
    """A change that has stopped no longer misses devices that have got another of its kind, or were removed."""
    stopped = entries.STOPPED_CHANGES.get(session, entries.FLEET)
    if not stopped:
        return
    remaining = []
    for earlier in stopped:
        action = earlier.change["action"]
        is_settled = action == change.action or (isinstance(change, Revoke) and action != "forget")
        if left := [name for name in earlier.devices if not (is_settled and name in ids)]:
            remaining.append(replace(earlier, devices=left))
    entries.STOPPED_CHANGES.put(session, remaining, entries.FLEET)


def check(fleet: FleetContext, ids: Sequence[str], change: Change) -> tuple[list[str], list[str]]:
    """Raise what `apply` would raise, or else return the devices that it affects, and its warnings."""
    with fleet.store.reading() as session:
        rows = _affected(session, ids, change, is_brief=True)
        affected = [row.id for row in rows]
        warnings = _warnings(session, fleet, rows, change)
    if isinstance(change, SetRung):
        with fleet.store.reading() as session:
            for portion in devices.by_id_in_portions(session, affected):
                for context, members in _by_job(session, fleet, portion):
                    _rung_for(context, members, change.rung)
    if isinstance(change, SetPin):
        with fleet.store.reading() as session:
            for portion in devices.by_id_in_portions(session, affected):
                session.expunge_all()
                _write_pins(session, fleet, portion, change)
    return affected, warnings


def still_changing(pending: entries.PendingChange) -> CommandRefused:
    left = plural(len(pending.devices), "device")
    advice = f"try again in a few seconds, or run '{spell('cancel-change')}'"
    return CommandRefused(Fault.CONFLICT, f"an earlier change has yet to reach {left}; {advice}")


def _in_batches(session: JobSession, rows: Sequence[Device]) -> Iterator[Device]:
    """Flush now and then: a flush per device is slow, and so is `JobSession.get` with thousands of pending rows."""
    for begin in range(0, len(rows), joining.WELCOME_BATCH):
        yield from rows[begin : begin + joining.WELCOME_BATCH]
        session.flush()


def checked_for_apply(change: Change) -> Change:
    if isinstance(change, SetQuarantine) and not change.reason:  # a preview needs none
        raise CommandRefused(Fault.INVALID, "give a reason for the quarantine")
    return checked(change)


def checked(change: Change) -> Change:
    match change:
        case SetBudget(joules_per_day=float(joules)) if not (isfinite(joules) and joules >= 0):
            name = "budget" if change.action == "set_budget" else "training budget"
            raise CommandRefused(Fault.INVALID, f"{name} = {joules} J/day: expected 0 or more")
        case SetBudget(action="set_training_budget", joules_per_day=str(typed)):
            raise CommandRefused(Fault.CONFLICT, f"training budget = {typed!r}: expected joules a day")
        case SetRung(is_automatic=True):
            return change.model_copy(update={"rung": None})
        case SetGroup():
            return change.model_copy(update={"group": display_names.checked(change.group, "group")})
    return change


def not_members(names: Sequence[str], hint: str = "") -> CommandRefused:
    quoted = some_of([repr(name) for name in names])
    subject = f"device {quoted} is not a member" if len(names) == 1 else f"devices {quoted} are not members"
    return CommandRefused(Fault.NOT_FOUND, f"{subject} of the fleet{hint}")


def no_longer_members(names: Sequence[str]) -> CommandRefused:
    subject = f"{names[0]} was" if len(names) == 1 else f"{some_of(names)} were"
    return CommandRefused(Fault.CONFLICT, f"{subject} removed from the fleet, so nothing was changed")


def _affected(session: JobSession, ids: Sequence[str], change: Change, *, is_brief: bool = False) -> Sequence[Device]:
    rows = devices.by_id(session, ids, is_brief=is_brief)
    if unknown := sorted(set(ids) - {row.id for row in rows}):
        raise not_members(unknown, suggestion(session, unknown[0]))
    if not isinstance(change, Revoke) and (revoked := [row.id for row in rows if row.revoked]):
        raise no_longer_members(revoked)
    if isinstance(change, Release) and not (rows := [row for row in rows if row.quarantined]):
        subject = f"device {ids[0]!r} is not" if len(ids) == 1 else "none of these devices is"
        raise CommandRefused(Fault.CONFLICT, f"{subject} in quarantine")
    return rows


def _before(session: JobSession, rows: Sequence[Device], change: Change) -> list[Before]:
    training_j = devices.training_budgets(session) if change.action == "set_training_budget" else {}
    return [Before(choice_of(session, row), _removed(row, change, training_j.get(row.id)), row.revoked) for row in rows]


def _removed(row: Device, change: Change, training_j: float | None) -> str:
    """Name the setting that a change takes from a device without putting another in its place."""
    match change:
        case SetBudget(action="set_budget"):
            return _lost_limit("budget", row.override, budgets.budget_of(row), change.budget)
        case SetBudget():
            by_operator = None if training_j is None else Budget(joules=training_j)
            own = Budget(joules=stated_training_j(row) or MAINS_J_PER_DAY)
            return _lost_limit("training budget", by_operator, by_operator or own, change.budget)
        case SetRung(rung=None) if row.fixed_rung:
            return f"fixed rung {row.fixed_rung}"
        case SetGroup(group="") if row.group:
            return f"group {row.group}"
    return ""


def _lost_limit(name: str, by_operator: Budget | None, in_force: Budget, new: Budget | None) -> str:
    is_lost = by_operator is not None if new is None else new.is_mains
    return f"{name} of {in_force.for_people}" if is_lost and not in_force.is_mains else ""


def _effects(
    session: JobSession, fleet: FleetContext, rows: Sequence[Device], before: Sequence[Before], change: Change
) -> list[Effect]:
    effects = [
        effect_on(session, row, earlier, rung_namer_of(fleet, row.job))
        for row, earlier in zip(rows, before, strict=True)
    ]
    return with_models(session, fleet, rows, effects) if isinstance(change, SetPin | Unpin) else effects


def answer_for(
    session: JobSession,
    fleet: FleetContext,
    change: Change,
    rows: Sequence[Device],
    effects: list[Effect],
    warnings: list[str],
) -> ChangeAnswer:
    answer = describe_effects(change, effects, fleet)
    answer.warnings += warnings
    if change.action == "set_budget":
        advised = (network_advice.advise(session, *each) for each in _by_job(session, fleet, rows))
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


def _warnings(session: JobSession, fleet: FleetContext, rows: Sequence[Device], change: Change) -> list[str]:
    """Warn of what a change does to whole jobs. Call this before it is made."""
    losses = _losses(session, fleet, [row.id for row in rows]) if change.action == "forget" else ()
    left = _pins_left_behind(session, fleet, rows, change.group) if isinstance(change, SetGroup) else ()
    return [*losses, *left, *_shortages(session, fleet, rows, change)]


def _losses(session: JobSession, fleet: FleetContext, ids: Sequence[str]) -> Iterator[str]:
    """Say what forgetting takes from each job that the devices have worked for."""
    for name, context in fleet.jobs.items():
        session.enter(name)
        first = forgetting.first_taught(session, ids)
        if first is None:
            continue
        rungs = [context.job.rung_name(rung) for rung in forgetting.rungs_tuned_by(session, ids)]
        who = "it" if len(ids) == 1 else "they"
        is_from_scratch = not versions.current(session).backbone
        losses = outcomes.forgetting_losses(rungs, max(first, 1), who=who, is_from_scratch=is_from_scratch)
        if ended := sorted({file.version for file in pins.all_files(session) if file.version >= first}):
            afterwards = outcomes.after_ended_pins(is_from_scratch=is_from_scratch)
            losses.append(f"The pins to version {some_of(list(map(str, ended)))} end. {afterwards}")
        if forgetting.waits_for_resume(session):
            losses.append(outcomes.FORGETTING_WAITS)
        yield from (f"Job {name}: {loss}" if len(fleet.jobs) > 1 else loss for loss in losses)


def _shortages(session: JobSession, fleet: FleetContext, rows: Sequence[Device], change: Change) -> Iterator[str]:
    """A warning for each job that the change leaves with too few devices."""
    if isinstance(change, SetGroup):
        rows = [row for row in rows if row.job != fleet.job_of_group(change.group)]
    elif not isinstance(change, SetQuarantine | Revoke):
        return
    if not fleet.peers.is_alone:  # devices of other aggregators count, too
        return
    for context, leaving in _by_job(session, fleet, [row for row in rows if not row.quarantined]):
        active = select(func.count()).where(devices.belongs(session), Device.quarantined == "")
        left = (session.scalar(active) or 0) - len(leaving)
        needed = context.job.min_devices
        if left < needed:
            yield f"This leaves job {context.name} with {plural(left, 'device')}, and a round needs {needed}."


def _pins_left_behind(session: JobSession, fleet: FleetContext, rows: Sequence[Device], group: str) -> Iterator[str]:
    """Warn of the pins that devices lose with their group or their job."""
    leaving = defaultdict[int | None, list[str]](list)
    for context, members in _by_job(session, fleet, [row for row in rows if row.pinned_version is not None]):
        stays_in_job = context.name == fleet.job_of_group(group)
        for row in members:
            afterwards = strongest_pin(row.pin, group, pins.shared(session)) if stays_in_job else None
            if afterwards is None or afterwards[1] != pins.holding(session, row):
                leaving[row.pinned_version].append(row.id)
    for version, names in leaving.items():
        yield f"{some_of(names)} {'loses its' if len(names) == 1 else 'lose their'} pin to version {version}."


def _choose(session: JobSession, fleet: FleetContext, rows: Sequence[Device]) -> list[Device]:
    """Choose precisions again, and return the devices for which that is possible."""
    chosen = []
    for context, members in _by_job(session, fleet, [row for row in rows if row.has_info]):
        decisions.assign(session, context.job, *members)
        chosen += members
    return chosen


def _set_budget(
    session: JobSession, fleet: FleetContext, rows: Sequence[Device], budget: Budget | None
) -> list[Device]:
    for row in rows:
        row.override = budget
    energy_ledger.renew_usage(session, rows, fleet.clock())
    return _choose(session, fleet, rows)


def _set_training_budget(
    session: JobSession, fleet: FleetContext, rows: Sequence[Device], budget: Budget | None
) -> None:
    with session.no_autoflush:
        for row in _in_batches(session, rows):
            balance.set_training_limit(session, row.id, None if budget is None else budget.joules)
    _offer(session, fleet, [row for row in rows if KEEPS_BUDGET in row.info_or_blank.codecs])


def _set_rung(session: JobSession, fleet: FleetContext, rows: Sequence[Device], typed: str | None) -> list[Device]:
    for context, members in _by_job(session, fleet, rows):
        rung = _rung_for(context, members, typed)
        for row in members:
            row.fixed_rung = rung
    return _choose(session, fleet, rows)


def _rung_for(context: JobContext, rows: Sequence[Device], typed: str | None) -> str:
    """Return the rung as it is stored, if all these devices can run it. Empty if the fleet is to choose."""
    if typed is None:
        return ""
    rung = requests.checked_fixed_rung(context, typed)
    for row in rows:
        if why := requests.why_unable_to_run(context.job, row, rung):
            raise CommandRefused(Fault.CONFLICT, f"{row.id} cannot run {context.job.rung_name(str(rung))}: {why}")
    return str(rung)


def _set_pin(session: JobSession, fleet: FleetContext, rows: Sequence[Device], change: SetPin | Unpin) -> list[Device]:
    _write_pins(session, fleet, rows, change)
    return _choose(session, fleet, rows)


def _write_pins(session: JobSession, fleet: FleetContext, rows: Sequence[Device], change: SetPin | Unpin) -> None:
    """Raises CommandRefused unless each device can run its version."""
    for context, members in _by_job(session, fleet, rows):
        by_file = {row.model_digest: row for row in members}
        wanted = {digest: _pin_for(session, context, row, change) for digest, row in by_file.items()}
        for row in members:
            pinning.set_own(context, row, wanted[row.model_digest])


def _pin_for(session: JobSession, context: JobContext, row: Device, change: SetPin | Unpin) -> Pin | None:
    match change:
        case SetPin(version=int(version)):
            return pins.for_device(session, context, version)
        case SetPin(version=None):
            return pins.of_running_file(session, context, row)
    return LATEST if isinstance(change, SetPin) else None


def _offer(session: JobSession, fleet: FleetContext, rows: Sequence[Device]) -> None:
    for row in _in_batches(session, rows):
        exports.offer_model(session, joining.enter_job_of(session, fleet, row), row)


def _set_group(session: JobSession, fleet: FleetContext, rows: Sequence[Device], group: str) -> None:
    for row in rows:
        row.group = group
    joining.welcome(session, fleet, [row for row in rows if joining.place(session, fleet, row)])
    _offer(session, fleet, _choose(session, fleet, _under_other_pins(session, fleet, rows)))


def _under_other_pins(session: JobSession, fleet: FleetContext, rows: Sequence[Device]) -> list[Device]:
    by_job = _by_job(session, fleet, rows)
    return [row for _, members in by_job for row in members if pins.is_outdated(session, row)]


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
    credentials.revoke_certificates(session, row.id, fleet.clock())
    mark_missed(session, Task.device == row.id)


def disconnect(fleet: FleetContext, rows: Sequence[Device]) -> None:
    for row in rows:
        fleet.jobs[row.job].uploads.drop(row.id)
    fleet.disconnect(*(row.id for row in rows))


def set_budget(fleet: FleetContext, device: str, joules: float | str | None) -> None:
    """Set a device's budget, as `Budget.for_api` gives it; None restores the device's own, 0 allows no energy."""
    apply(fleet, [device], SetBudget(action="set_budget", joules_per_day=joules))


def set_training_budget(fleet: FleetContext, device: str, joules: float | None) -> None:
    """Limit the energy of taking part in rounds, in J per day; None restores the device's own limit, 0 excludes it."""
    apply(fleet, [device], SetBudget(action="set_training_budget", joules_per_day=joules))


def set_rung(fleet: FleetContext, device: str, rung: str | None) -> None:
    """Fix a device's rung; None lets the fleet choose again."""
    apply(fleet, [device], SetRung(action="set_rung", rung=rung))
