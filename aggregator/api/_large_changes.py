"""Changes many devices in short turns of the coordinator, which meanwhile goes on serving the fleet.

The change is checked for all devices, and then stored. From that moment it will be completed, if need be after a
restart. Until then, its remaining devices accept no other change, which it might overwrite, except their removal.
"""

import logging
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Final, NoReturn

from pydantic import TypeAdapter

from aggregator import devices
from aggregator.api import device_changes
from aggregator.api.bulk_schemas import Change, ChangeAnswer, Effect, Revoke
from aggregator.api.context import ApiContext
from aggregator.context import FleetContext
from aggregator.errors import CommandRefused
from aggregator.ladder import other_network
from aggregator.storage import entries
from aggregator.storage.audit import AuditedCommand
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device

_CHANGE: Final = TypeAdapter[Change](Change)

log = logging.getLogger("bitfleet.aggregator")


def is_large(fleet: FleetContext, ids: list[str]) -> bool:
    """Devices that share a limit are changed in one turn, so that their rungs are chosen together."""
    return len(ids) > devices.PER_TURN and not any(each.job.chooses_together for each in fleet.jobs.values())


def apply(api: ApiContext, command: AuditedCommand, ids: list[str], change: Change) -> ChangeAnswer:
    """Like `device_changes.apply`, for an HTTP thread."""
    fleet = api.fleet
    with api.large_change:
        try:
            change = device_changes.checked_for_apply(change)
            affected, warnings = device_changes.check(fleet, ids, change)
        except CommandRefused as refusal:
            api.audited(command, partial(_refuse, refusal))
        api.audited(command, partial(_store, fleet, affected, change))
        turns = iter(partial(api.submit, partial(_apply_next, fleet)), None)
        effects = [effect for turn in turns for effect in turn]
    with fleet.store.reading() as session:
        advised = _to_advise(session, fleet, affected) if change.action == "set_budget" else []
        return device_changes.answer_for(session, fleet, change, advised, effects, warnings)


def _to_advise(session: JobSession, fleet: FleetContext, ids: list[str]) -> list[Device]:
    """Keep only the devices that another network may help. Ten thousand rows take hundreds of megabytes."""
    rows = chain.from_iterable(devices.by_id_in_portions(session, ids))
    return [row for row in rows if other_network.may_help(fleet.jobs[row.job].job, row)]


def resume(api: ApiContext) -> bool:
    """Do a turn of a change that was interrupted, and return whether there was one. Call this on the coordinator."""
    return not api.large_change.locked() and _apply_next(api.fleet) is not None


def _refuse(refusal: CommandRefused) -> NoReturn:
    raise refusal


def _store(fleet: FleetContext, ids: list[str], change: Change) -> None:
    with fleet.store.transaction() as session:
        if earlier := entries.PENDING_CHANGE.get(session, entries.FLEET):
            raise device_changes.still_changing(earlier)
        entries.PENDING_CHANGE.put(session, entries.PendingChange(change.model_dump(), ids), entries.FLEET)


def _apply_next(fleet: FleetContext) -> list[Effect] | None:
    """Change the next few devices. None if there are none."""
    try:
        with fleet.store.transaction() as session:
            pending = entries.PENDING_CHANGE.get(session, entries.FLEET)
            if pending is None:
                return None
            change = _CHANGE.validate_python(pending.change)
            rows = devices.by_id(session, pending.devices[: devices.PER_TURN])
            rows = [row for row in rows if not row.revoked or isinstance(change, Revoke)]
            effects = device_changes.apply_to(session, fleet, rows, change)
            _advance(session, pending)
    except CommandRefused as refusal:  # settings or agents have changed since it was checked
        log.warning("the rest of a change to many devices is dropped: %s", refusal)
        with fleet.store.transaction() as session:
            entries.PENDING_CHANGE.delete(session, entries.FLEET)
        raise
    if isinstance(change, Revoke):
        device_changes.disconnect(fleet, rows)
    return effects


def _advance(session: JobSession, pending: entries.PendingChange) -> None:
    if left := pending.devices[devices.PER_TURN :]:
        entries.PENDING_CHANGE.put(session, replace(pending, devices=left), entries.FLEET)
    else:
        entries.PENDING_CHANGE.delete(session, entries.FLEET)
