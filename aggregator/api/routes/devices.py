"""The routes for devices: their state, logs, budgets, quarantine and removal, one at a time or in bulk."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from http import HTTPStatus
from typing import Annotated

from anyio import from_thread
from fastapi import Depends, HTTPException, Query, Request
from pydantic import ValidationError

from bitfleet.aggregator.api.auth import ApiDep
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.control import bulk, device_changes, fleet_commands
from bitfleet.aggregator.api.control.bulk import empty_group, run
from bitfleet.aggregator.api.control.device_changes import not_members
from bitfleet.aggregator.api.control.effects import describe_effects
from bitfleet.aggregator.api.control.fleet_commands import fetch_log
from bitfleet.aggregator.api.queries import Page, require_device
from bitfleet.aggregator.api.queries.devices import DeviceFilter, device_detail, device_views
from bitfleet.aggregator.api.routes import MISSING, PAGED, DeviceName, PagerDep, found, reading_router, writing_router
from bitfleet.aggregator.api.routes.leaves import (
    LeafList,
    LeafSilent,
    at_its_leaf,
    is_in_leaves,
    requests_of,
    with_rows_of_leaves,
)
from bitfleet.aggregator.api.views import some_of
from bitfleet.aggregator.api.views.changes import (
    BudgetRequest,
    CancelAnswer,
    Change,
    ChangeAnswer,
    ChangeRequest,
    Effect,
    FixedRungRequest,
    ForgottenView,
    GroupRequest,
    NameRequest,
    QuarantineRequest,
    Revoke,
    RevokeRequest,
    Selection,
    TrainingBudgetRequest,
)
from bitfleet.aggregator.api.views.devices import DeviceDetail, DeviceView, LogView
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members import display_names
from bitfleet.aggregator.transport.leaves.peers import Leaf
from bitfleet.protocol.model.rungs import TYPED_PATTERN

reading = reading_router()
writing = writing_router(Depends(at_its_leaf))
in_bulk = writing_router()
Aggregator = Callable[[Selection], ChangeAnswer]


@reading.get("/devices", responses=PAGED)
def devices(
    api: ApiDep,
    request: Request,
    pager: PagerDep,
    name: Annotated[str, Query(max_length=64, description="part of the id or name")] = "",
    status: Annotated[str, Query(pattern="^(online|offline|quarantined|revoked|)$")] = "",
    precision: Annotated[str, Query(pattern=f"^({TYPED_PATTERN}|)$", description="a rung, such as W4A4@96")] = "",
    group: Annotated[str, Query(max_length=64)] = "",
    job: Annotated[str, Query(max_length=64)] = "",
) -> list[DeviceView]:
    """List matching devices by id, in pages. Revoked devices appear only with `status=revoked`.

    A root aggregator lists its own devices first, then those of each reachable leaf.
    """
    window = pager.window
    only = DeviceFilter(name, status, precision, group, job).in_fleet(api.fleet)
    if is_in_leaves(window):
        page: Page[DeviceView] = Page([])
    else:
        with api.context.store.reading() as session:
            page = device_views(session, api.fleet, window, only)
    leaves = api.fleet.peers.all()
    if leaves and not page.next:
        query = {"name": name, "status": status, "precision": precision, "group": group, "job": job}
        page = from_thread.run(
            with_rows_of_leaves, request, leaves, page, window, LeafList("/devices", DeviceView, query)
        )
    return pager.show(page)


@reading.get("/devices/{name}", responses=MISSING, dependencies=[Depends(at_its_leaf)])
def device(api: ApiDep, name: DeviceName) -> DeviceDetail:
    """Get a device with the reason for its precision, its traffic and its receipts."""
    with api.context.store.reading() as session:
        require_device(session, name)
        return found(device_detail(session, api.fleet, name), f"device {name!r}")


@writing.get("/devices/{name}/log", responses=MISSING)
def log_of_device(api: ApiDep, name: DeviceName) -> LogView:
    """Fetch the last lines of a device's log. This needs an operator, since the log may name pictures."""
    return LogView(device=name, lines=fetch_log(api, name))


@writing.put("/devices/{name}/budget", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def set_budget(api: ApiDep, name: DeviceName, body: BudgetRequest) -> None:
    """Set a device's energy budget, which determines its precision and training. Takes effect immediately."""
    api.command(device_changes.set_budget, name, body.joules_per_day)


@writing.put("/devices/{name}/training-budget", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def set_training_budget(api: ApiDep, name: DeviceName, body: TrainingBudgetRequest) -> None:
    """Limit the energy that a device spends on taking part in rounds; it takes effect with the next round."""
    api.command(device_changes.set_training_budget, name, body.joules_per_day)


@writing.put("/devices/{name}/rung", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def set_rung(api: ApiDep, name: DeviceName, body: FixedRungRequest) -> None:
    """Fix a device's rung, which then wins over its budget. The fleet makes the rung if it is missing."""
    api.command(device_changes.set_rung, name, body.rung)


@writing.post("/devices/{name}/revoke", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def revoke(api: ApiDep, name: DeviceName) -> None:
    """Remove a device from the fleet. Joining again under its id requires a new token."""
    api.command(fleet_commands.revoke, name)


@writing.post("/devices/{name}/forget", responses=MISSING)
def forget(api: ApiDep, name: DeviceName) -> ForgottenView:
    """Remove a device, and what the fleet learned from its pictures; the response says what remains."""
    return ForgottenView(**asdict(api.command(fleet_commands.forget, name)))


@writing.post("/devices/{name}/quarantine", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def shut_out(api: ApiDep, name: DeviceName, body: QuarantineRequest) -> None:
    """Stop assigning training to a device until it is released; it keeps its model."""
    api.command(fleet_commands.shut_out, name, body.reason)


@writing.post("/devices/{name}/release", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def release(api: ApiDep, name: DeviceName) -> None:
    """Release a device from quarantine and clear its record of suspicious updates."""
    api.command(fleet_commands.release, name)


@writing.put("/devices/{name}/name", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def rename(api: ApiDep, name: DeviceName, body: NameRequest) -> None:
    """Set a device's display name, in any language. Its id does not change."""
    api.command(fleet_commands.rename, name, body.name)


@writing.put("/devices/{name}/group", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def set_group(api: ApiDep, name: DeviceName, body: GroupRequest) -> None:
    """Move a device into a group, or out of its group if the name is empty."""
    api.command(fleet_commands.set_group, name, body.group)


# --- several devices, including those of leaves ---


@in_bulk.post("/bulk/change", responses=MISSING)
def change_devices(api: ApiDep, request: Request, body: ChangeRequest) -> ChangeAnswer:
    """Change the budget, rung, pin, group or quarantine of several devices, or preview the effect."""
    return _run_everywhere(api, request, body, body.change)


@in_bulk.post("/bulk/revoke", responses=MISSING)
def revoke_devices(api: ApiDep, request: Request, body: RevokeRequest) -> ChangeAnswer:
    """Remove several devices from the fleet, or preview the effect."""
    return _run_everywhere(api, request, body, Revoke(action="forget" if body.forget else "revoke"))


@in_bulk.post("/bulk/cancel")
def cancel_change(api: ApiDep) -> CancelAnswer:
    """Give up the changes to many devices that are running or have stopped. Devices keep what has reached them."""
    return CancelAnswer(unchanged=bulk.cancel(api))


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
    answer = describe_effects(change, found, api.fleet).model_copy(update=unknown)
    if change.action == "forget":  # the effects do not tell which versions are lost
        answer.warnings += dict.fromkeys(warning for preview in previews.values() for warning in preview.warnings)
    return answer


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
