"""Pins a job or a group, rolls a job back, and previews both. A device's own pin is one of the `device_changes`."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Literal

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.control import effects
from bitfleet.aggregator.api.control.bulk import empty_group
from bitfleet.aggregator.api.control.pin_effects import with_models
from bitfleet.aggregator.api.queries.pins import shared_pin
from bitfleet.aggregator.api.views import some_of
from bitfleet.aggregator.api.views.changes import ChangeAnswer, Effect, JobPinAnswer
from bitfleet.aggregator.api.views.pins import LATEST, Version, owner
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members import display_names
from bitfleet.aggregator.models import pins
from bitfleet.aggregator.planner import pins as planned
from bitfleet.aggregator.planner.pins import Pin, Scope
from bitfleet.aggregator.scheduler import decisions, pinning
from bitfleet.aggregator.storage.audit import AuditedCommand
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device

_AT_LEAVES: Final = "The devices of leaf aggregators get this too. They are not counted here, but in the job's status."


@dataclass(frozen=True, slots=True)
class PinChange:
    """A change to the pin of a job, or of one `group`. Without a `version`, a pin takes the newest."""

    action: Literal["pin_job", "unpin_job", "roll_back"]
    version: Version | None = None
    group: str = planned.JOB


def run(api: ApiContext, change: PinChange, *, dry_run: bool = False) -> JobPinAnswer:
    """Apply or preview a change. Its effects are worked out afterwards, so that a rollback never waits for them.

    Raises:
        CommandRefused: the version cannot be pinned, the group is unknown, or there is nothing to unpin.
    """
    group = display_names.checked(change.group, "group")
    context = api.fleet.jobs[api.fleet.job_of_group(group)] if group else api.context
    change = _with_version(context, replace(change, group=group))
    if dry_run:
        pin = _new_pin(context, change)
    else:
        detail = {"version": change.version, "group": group, "job": context.name if len(api.fleet.jobs) > 1 else None}
        detail = {name: value for name, value in detail.items() if value not in {None, ""}}
        pin = api.audited(AuditedCommand(api.actor, change.action, "", detail), partial(_apply, context, change))
    answer = _describe(context, group, pin)
    return JobPinAnswer(**dict(answer), group=group, pin=shared_pin(group, pin) if pin else None)


def _with_version(context: JobContext, change: PinChange) -> PinChange:
    """Find the newest version, so that the audit log names it. A refusal is repeated later, and logged then."""
    if change.action == "pin_job" and change.version is None:
        with suppress(CommandRefused), context.store.reading() as session:
            return replace(change, version=pins.for_job(session, context, None).version)
    return change


def _apply(context: JobContext, change: PinChange) -> Pin | None:
    pin = _new_pin(context, change)
    pinning.set_shared(context, change.group, pin)
    return pin


def _new_pin(context: JobContext, change: PinChange) -> Pin | None:
    context.fleet.peers.refuse_at_leaf("this is a leaf aggregator: pin jobs and groups at its root")
    with context.store.reading() as session:
        if change.action == "unpin_job":
            if change.group not in pins.shared(session):
                raise CommandRefused(Fault.CONFLICT, f"{owner(change.group)} is not pinned")
            return None
        if change.group and not _may_have_devices(session, context, change.group):
            raise empty_group(change.group)
        if not isinstance(change.version, str):
            return pins.for_job(session, context, change.version, is_rollback=change.action == "roll_back")
    if not change.group:
        raise CommandRefused(Fault.CONFLICT, f"a job follows the {LATEST} version unless it is pinned: unpin it")
    return planned.LATEST


def _may_have_devices(session: JobSession, context: JobContext, group: str) -> bool:
    """A root does not know the groups of its leaves' devices."""
    if group in context.job.groups or not context.fleet.peers.is_alone:
        return True
    return session.scalar(select(Device.id).where(devices.belongs(session), Device.group == group).limit(1)) is not None


def _describe(context: JobContext, group: str, pin: Pin | None) -> ChangeAnswer:
    nearer = {Scope.DEVICE} if group else {Scope.DEVICE, Scope.GROUP}
    reached = list[Effect]()
    exempt = list[str]()
    with context.store.reading() as session:
        pins.assume(session, group, pin)
        for rows in _members_in_memory(session, group):
            own = {row.id for row in rows if (found := pins.in_force(session, row)) and found[0] in nearer}
            exempt += sorted(own)
            reached += _effects(session, context, [row for row in rows if row.id not in own])
    answer = effects.describe_pin_effects(reached)
    if exempt:
        answer.warnings.append(f"This does not apply to {some_of(exempt)}: the pin of a device or group comes first.")
    if not context.fleet.peers.is_alone:
        answer.summary.append(_AT_LEAVES)
    return answer


def _members_in_memory(session: JobSession, group: str) -> Iterator[list[Device]]:
    """Yield the devices a few at a time. Changes to them are never stored."""
    among = Device.group == group if group else devices.belongs(session)
    for rows in devices.in_portions(session, among=among):
        session.expunge_all()
        yield rows


def _effects(session: JobSession, context: JobContext, rows: list[Device]) -> list[Effect]:
    if not rows:
        return []
    before = [effects.Before(effects.choice_of(session, row), removed="", is_revoked=False) for row in rows]
    decisions.assign(session, context.job, *rows)
    found = [
        effects.effect_on(session, row, earlier, context.job.rung_name)
        for row, earlier in zip(rows, before, strict=True)
    ]
    return with_models(session, context.fleet, rows, found)
