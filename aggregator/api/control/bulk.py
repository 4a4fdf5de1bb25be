"""Changes several devices at once, with one entry in the audit log.

Many devices are changed in short turns of the coordinator, which meanwhile goes on serving the fleet. The change is
checked for all devices, and then stored. From that moment it goes on, if need be after a restart, until it is complete
or cancelled. Meanwhile its remaining devices accept no other change, which it might overwrite, except their removal.

It stops if it is rejected after all, or if a turn keeps failing. It then blocks nothing, and is a problem
(`aggregator.health.breakdowns`). The audit log calls it done only when it has reached every device.
"""

import logging
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Final, NamedTuple, NoReturn

from pydantic import TypeAdapter
from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.api.views.changes import Change, ChangeAnswer, Effect, Release, Revoke, Selection
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members import display_names
from bitfleet.aggregator.roles import Actor, least
from bitfleet.aggregator.scheduler.ladder import network_advice
from bitfleet.aggregator.storage import audit, entries
from bitfleet.aggregator.storage.audit import AuditedCommand
from bitfleet.aggregator.storage.entries import PendingChange
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.common.number_formats import plural

_CHANGE: Final = TypeAdapter[Change](Change)
MOST_FAILURES: Final = 6
"""The coordinator tries every ten seconds, so a brief fault does not stop a change."""

log = logging.getLogger("bitfleet.aggregator")


def run(api: ApiContext, selection: Selection, change: Change) -> ChangeAnswer:
    """Apply or preview a change.

    Raises:
        CommandRefused: the selection is empty or names something unknown, or the change is invalid.
    """
    change = device_changes.checked(change) if selection.dry_run else change  # even if no device matches
    names = {display_names.checked(name, "device") for name in selection.devices}
    groups = {display_names.checked(group, "group") for group in selection.groups}
    if not (names or groups):
        raise CommandRefused(Fault.NOT_FOUND, "no device is selected: name some devices or a group")
    columns = select(Device.id, Device.display_name, Device.group, Device.quarantined)
    with api.fleet.store.reading() as session:
        members = session.execute(columns.where(~Device.revoked)).all()
    known = {row.display_name: row for row in members if row.display_name} | {row.id: row for row in members}
    rows = {known[name] for name in names & known.keys()} | {
        row for row in members if row.group and row.group in groups
    }
    unknown = sorted(names - known.keys())
    unknown_groups = sorted(groups - {row.group for row in rows})
    if selection.skip_unknown:
        ids = sorted(row.id for row in rows if row.quarantined or not isinstance(change, Release))
        answer = _run(api, ids, change, dry_run=selection.dry_run) if ids else ChangeAnswer()
        return answer.model_copy(update={"unknown": unknown, "unknown_groups": unknown_groups})
    if unknown_groups:
        raise empty_group(unknown_groups[0])
    # An unknown name may be the id of a removed device; if not, the rejection belongs in the audit log.
    return _run(api, sorted(row.id for row in rows) + unknown, change, dry_run=selection.dry_run)


def empty_group(name: str) -> CommandRefused:
    return CommandRefused(Fault.NOT_FOUND, f"no device is in group {name!r}")


def _run(api: ApiContext, ids: list[str], change: Change, *, dry_run: bool) -> ChangeAnswer:
    if dry_run:
        return device_changes.preview(api.fleet, ids, change)
    # Use the same action names as the single-device routes.
    action = "shut_out" if change.action == "quarantine" else change.action
    detail = {name.removesuffix("_per_day"): value for name, value in change if name != "action"}
    about, detail = (ids[0], detail) if len(ids) == 1 else ("", detail | {"devices": ids})
    command = AuditedCommand(api.actor, action, about, detail)
    if _is_large(api.fleet, ids):
        return _apply_large(api, command, ids, change)
    return api.audited(command, partial(device_changes.apply, api.fleet, ids, change))


# --- many devices, in turns ---


class _Turn(NamedTuple):
    effects: list[Effect]
    is_last: bool


def _is_large(fleet: FleetContext, ids: list[str]) -> bool:
    """Devices that share a limit are changed in one turn, so that their rungs are chosen together."""
    return len(ids) > devices.PER_TURN and not any(each.job.chooses_together for each in fleet.jobs.values())


def _apply_large(api: ApiContext, command: AuditedCommand, ids: list[str], change: Change) -> ChangeAnswer:
    """Like `device_changes.apply`, for an HTTP thread."""
    fleet = api.fleet
    with api.large_change:
        try:
            change = device_changes.checked_for_apply(change)
            affected, warnings = device_changes.check(fleet, ids, change)
            api.submit(partial(_store, fleet, command, affected, change))
        except CommandRefused as refusal:
            api.audited(command, partial(_refuse, refusal))
        effects = _apply_in_turns(api)
    with fleet.store.reading() as session:
        advised = _to_advise(session, fleet, affected) if change.action == "set_budget" else []
        return device_changes.answer_for(session, fleet, change, advised, effects, warnings)


def _apply_in_turns(api: ApiContext) -> list[Effect]:
    effects = list[Effect]()
    while turn := api.submit(partial(_apply_next, api.fleet)):
        effects += turn.effects
        if turn.is_last:
            return effects
    raise CommandRefused(Fault.CONFLICT, f"the change was cancelled after {plural(len(effects), 'device')}")


def _to_advise(session: JobSession, fleet: FleetContext, ids: list[str]) -> list[Device]:
    """Keep only the devices that another network may help. Ten thousand rows take hundreds of megabytes."""
    rows = chain.from_iterable(devices.by_id_in_portions(session, ids))
    return [row for row in rows if network_advice.may_help(fleet.jobs[row.job].job, row)]


def resume(api: ApiContext) -> bool:
    """Do a turn of a change that was interrupted, and return whether there was one. Call this on the coordinator."""
    try:
        return not api.large_change.locked() and _apply_next(api.fleet) is not None
    except CommandRefused as refusal:
        log.warning("%s", refusal)
        return False


def cancel(api: ApiContext) -> list[str]:
    """Give up the running change and all that have stopped, and name the devices that they have not reached."""
    return api.audited(AuditedCommand(api.actor, "cancel_change"), partial(_cancel, api.fleet, api.actor))


def _cancel(fleet: FleetContext, actor: Actor) -> list[str]:
    with fleet.store.transaction() as session:
        pending = entries.PENDING_CHANGE.get(session, entries.FLEET)
        stopped = entries.STOPPED_CHANGES.get(session, entries.FLEET) or []
        changes = [pending, *stopped] if pending else stopped
        if not changes:
            raise CommandRefused(Fault.CONFLICT, "no change to many devices is incomplete: there is nothing to cancel")
        removes = any(isinstance(_CHANGE.validate_python(each.change), Revoke) for each in changes)
        if removes and not actor.may(role := least("revoke_devices")):
            raise CommandRefused(Fault.FORBIDDEN, f"the change removes devices, and {actor.refusal(role)}")
        if pending:
            _end_incomplete(session, pending, f"{actor.name} cancelled it")
        entries.STOPPED_CHANGES.delete(session, entries.FLEET)
    return sorted({name for each in changes for name in each.devices})


def _refuse(refusal: CommandRefused) -> NoReturn:
    raise refusal


def _store(fleet: FleetContext, command: AuditedCommand, ids: list[str], change: Change) -> None:
    with fleet.store.transaction() as session:
        if earlier := entries.PENDING_CHANGE.get(session, entries.FLEET):
            raise device_changes.still_changing(earlier)
        audit_id = audit.record(session, command, fleet.clock(), f"{audit.INCOMPLETE}: it is still running")
        entries.PENDING_CHANGE.put(session, PendingChange(change.model_dump(), ids, audit_id), entries.FLEET)


def _apply_next(fleet: FleetContext) -> _Turn | None:
    """Change the next few devices. None if there are none."""
    with fleet.store.reading() as session:
        pending = entries.PENDING_CHANGE.get(session, entries.FLEET)
    if pending is None:
        return None
    try:
        with fleet.store.transaction() as session:
            change = _CHANGE.validate_python(pending.change)
            rows = devices.by_id(session, pending.devices[: devices.PER_TURN])
            rows = [row for row in rows if not row.revoked or isinstance(change, Revoke)]
            effects = device_changes.apply_to(session, fleet, rows, change)
            _advance(session, pending)
    except CommandRefused as refusal:  # settings or agents have changed since it was checked
        _note_failure(fleet, pending, str(refusal), stops=True)
        left = plural(len(pending.devices), "device")
        raise CommandRefused(refusal.fault, f"the change has stopped with {left} left: {refusal}") from refusal
    except Exception as error:
        stops = pending.failures + 1 >= MOST_FAILURES
        _note_failure(fleet, pending, f"{type(error).__name__}; see the log", stops=stops)
        raise
    if isinstance(change, Revoke):
        device_changes.disconnect(fleet, rows)
    return _Turn(effects, is_last=len(pending.devices) <= devices.PER_TURN)


def _advance(session: JobSession, pending: PendingChange) -> None:
    if left := pending.devices[devices.PER_TURN :]:
        entries.PENDING_CHANGE.put(session, PendingChange(pending.change, left, pending.audit_id), entries.FLEET)
    else:
        entries.PENDING_CHANGE.delete(session, entries.FLEET)
        audit.set_outcome(session, pending.audit_id, audit.DONE)


def _note_failure(fleet: FleetContext, pending: PendingChange, error: str, *, stops: bool) -> None:
    failed = replace(pending, error=error, failed_at=pending.failed_at or fleet.clock(), failures=pending.failures + 1)
    with fleet.store.transaction() as session:
        if stops:
            _end_incomplete(session, failed, error)
            stopped = entries.STOPPED_CHANGES.get(session, entries.FLEET) or []
            entries.STOPPED_CHANGES.put(session, [*stopped, failed], entries.FLEET)
        else:
            entries.PENDING_CHANGE.put(session, failed, entries.FLEET)
    fleet.last_check = None


def _end_incomplete(session: JobSession, pending: PendingChange, why: str) -> None:
    entries.PENDING_CHANGE.delete(session, entries.FLEET)
    outcome = f"{audit.INCOMPLETE} for {plural(len(pending.devices), 'device')}: {why}"
    audit.set_outcome(session, pending.audit_id, outcome)
