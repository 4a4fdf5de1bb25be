"""Changes several devices at once, with one audit log entry. A root aggregator includes the devices of its leaves."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from http import HTTPStatus

from anyio import from_thread
from fastapi import HTTPException, Request
from pydantic import ValidationError
from sqlalchemy import select

from bitfleet.aggregator.api import device_changes, large_changes
from bitfleet.aggregator.api.auth import ApiDep
from bitfleet.aggregator.api.bulk_schemas import (
    CancelAnswer,
    Change,
    ChangeAnswer,
    ChangeRequest,
    Effect,
    Release,
    Revoke,
    RevokeRequest,
    Selection,
)
from bitfleet.aggregator.api.change_words import describe
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.device_changes import not_members
from bitfleet.aggregator.api.leaf_routes import LeafSilent, requests_of
from bitfleet.aggregator.api.routing import MISSING, writing_router
from bitfleet.aggregator.api.words import some_of
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members import display_names
from bitfleet.aggregator.storage.audit import AuditedCommand
from bitfleet.aggregator.storage.tables import Device
from bitfleet.aggregator.transport.leaves.peers import Leaf

writing = writing_router()
Aggregator = Callable[[Selection], ChangeAnswer]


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
    if large_changes.is_large(api.fleet, ids):
        return large_changes.apply(api, command, ids, change)
    return api.audited(command, partial(device_changes.apply, api.fleet, ids, change))


@writing.post("/bulk/change", responses=MISSING)
def change_devices(api: ApiDep, request: Request, body: ChangeRequest) -> ChangeAnswer:
    """Change the budget, rung, group or quarantine of several devices, or preview the effect."""
    return _run_everywhere(api, request, body, body.change)


@writing.post("/bulk/revoke", responses=MISSING)
def revoke_devices(api: ApiDep, request: Request, body: RevokeRequest) -> ChangeAnswer:
    """Remove several devices from the fleet, or preview the effect."""
    return _run_everywhere(api, request, body, Revoke(action="forget" if body.forget else "revoke"))


@writing.post("/bulk/cancel")
def cancel_change(api: ApiDep) -> CancelAnswer:
    """Give up the changes to many devices that are running or have stopped. Devices keep what has reached them."""
    return CancelAnswer(unchanged=large_changes.cancel(api))


def _run_everywhere(api: ApiContext, request: Request, selection: Selection, change: Change) -> ChangeAnswer:
    leaves = api.fleet.peers.all()
    if not leaves:
        return run(api, selection, change)
    aggregators: dict[str, Aggregator] = {"": partial(run, api, change=change)}
    aggregators |= {leaf.name: partial(_ask, request, leaf) for leaf in leaves}
    previews, silent = _previews(aggregators, selection)
    unknown = _unknown(selection, list(previews.values()), silent)
    found = [effect for preview in previews.values() for effect in preview.effects]
    if not (found or selection.skip_unknown):
        raise CommandRefused(Fault.CONFLICT, "none of these devices is in quarantine")
    if not selection.dry_run:
        found = _apply([aggregators[name] for name, preview in previews.items() if preview.effects], selection)
    return describe(change, found, api.fleet).model_copy(update=unknown)


def _ask(request: Request, leaf: Leaf, selection: Selection) -> ChangeAnswer:
    answer = from_thread.run(
        requests_of(request).post, leaf, request.state.actor, request.scope["route"].path, selection
    )
    if answer.status != HTTPStatus.OK:
        is_problem = "json" in answer.headers.get("content-type", "")
        reason = answer.json()["detail"] if is_problem else answer.reason
        raise HTTPException(answer.status, f"leaf aggregator {leaf.name}: {reason}")
    try:
        return ChangeAnswer.model_validate_json(answer.data)
    except ValidationError as error:
        reason = f"leaf aggregator {leaf.name} sent an invalid answer; install the root's version on it"
        raise HTTPException(HTTPStatus.BAD_GATEWAY, reason) from error


def _previews(aggregators: Mapping[str, Aggregator], selection: Selection) -> tuple[dict[str, ChangeAnswer], list[str]]:
    """Return each aggregator's preview, and the leaves that did not respond."""
    previews = {}
    silent = []
    for name, ask in aggregators.items():
        try:
            previews[name] = ask(selection.model_copy(update={"dry_run": True, "skip_unknown": True}))
        except LeafSilent:
            silent.append(name)
    return previews, silent


def _unknown(selection: Selection, previews: Sequence[ChangeAnswer], silent: Sequence[str]) -> dict[str, list[str]]:
    """Return the devices and groups that no aggregator knows; raise if the selection is ambiguous."""
    names = {display_names.checked(name, "device") for name in selection.devices}
    owners = Counter(name for preview in previews for name in names - set(preview.unknown))
    if ambiguous := sorted(name for name, count in owners.items() if count > 1):
        raise CommandRefused(Fault.CONFLICT, f"several aggregators have a device called {ambiguous[0]!r}: use its id")
    devices = sorted(names - owners.keys())
    groups = sorted(set.intersection(*(set(preview.unknown_groups) for preview in previews)))
    if silent and (devices or selection.groups):
        reason = f"some of the devices may belong to a leaf aggregator that does not respond: {', '.join(silent)}"
        raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, reason)
    if (devices or groups) and not selection.skip_unknown:
        raise not_members(devices) if devices else empty_group(groups[0])
    return {"unknown": devices, "unknown_groups": groups}


def _apply(aggregators: Sequence[Aggregator], selection: Selection) -> list[Effect]:
    """Each aggregator has its own transaction, so an error names the devices that were changed before it."""
    done = list[Effect]()
    try:
        for ask in aggregators:
            done += ask(selection.model_copy(update={"skip_unknown": True})).effects
    except HTTPException as error:
        changed = some_of([effect.device for effect in done]) or "none"
        raise HTTPException(error.status_code, f"{error.detail}; devices changed before that: {changed}") from error
    return done
