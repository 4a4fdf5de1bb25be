"""Routes of the HTTP API for devices: their state, logs, budgets, quarantine and removal."""

from dataclasses import asdict
from http import HTTPStatus
from typing import Annotated

from anyio import from_thread
from fastapi import Depends, Query, Request

from bitfleet.aggregator.api import device_changes, device_schemas, fleet_commands, leaf_routes, queries
from bitfleet.aggregator.api.auth import ApiDep
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.fleet_commands import request_log
from bitfleet.aggregator.api.leaf_routes import at_its_leaf
from bitfleet.aggregator.api.paging import PAGED, Page, PagerDep
from bitfleet.aggregator.api.routing import MISSING, DeviceName, found, reading_router, require_device, writing_router
from bitfleet.aggregator.context import LOG_WAIT_S
from bitfleet.aggregator.errors import Busy
from bitfleet.protocol.model.rungs import TYPED_PATTERN

reading = reading_router()
writing = writing_router(Depends(at_its_leaf))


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
) -> list[device_schemas.DeviceView]:
    """List matching devices by id, in pages. Revoked devices appear only with `status=revoked`.

    A root aggregator lists its own devices first, then those of each reachable leaf.
    """
    window = pager.window
    only = queries.DeviceFilter(name, status, precision, group, job).in_fleet(api.fleet)
    if leaf_routes.is_in_leaves(window):
        page: Page[device_schemas.DeviceView] = Page([])
    else:
        with api.context.store.reading() as session:
            page = queries.device_views(session, api.fleet, window, only)
    leaves = api.fleet.peers.all()
    if leaves and not page.next:
        query = {"name": name, "status": status, "precision": precision, "group": group, "job": job}
        page = from_thread.run(leaf_routes.with_devices_of_leaves, request, leaves, page, window, query)
    return pager.show(page)


@reading.get("/devices/{name}", responses=MISSING, dependencies=[Depends(at_its_leaf)])
def device(api: ApiDep, name: DeviceName) -> device_schemas.DeviceDetail:
    """Get a device with the reason for its precision, its traffic and its receipts."""
    with api.context.store.reading() as session:
        require_device(session, name)
        return found(queries.device_detail(session, api.fleet, name), f"device {name!r}")


@writing.get("/devices/{name}/log", responses=MISSING)
def log_of_device(api: ApiDep, name: DeviceName) -> device_schemas.LogView:
    """Fetch the last lines of a device's log. This needs an operator, since the log may name pictures."""
    return device_schemas.LogView(device=name, lines=fetch_log(api, name))


@writing.put("/devices/{name}/budget", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def set_budget(api: ApiDep, name: DeviceName, body: device_schemas.BudgetRequest) -> None:
    """Set a device's energy budget, which determines its precision and training. Takes effect immediately."""
    api.command(device_changes.set_budget, name, body.joules_per_day)


@writing.put("/devices/{name}/training-budget", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def set_training_budget(api: ApiDep, name: DeviceName, body: device_schemas.TrainingBudgetRequest) -> None:
    """Limit the energy that a device spends on taking part in rounds; it takes effect with the next round."""
    api.command(device_changes.set_training_budget, name, body.joules_per_day)


@writing.put("/devices/{name}/rung", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def set_rung(api: ApiDep, name: DeviceName, body: device_schemas.FixedRungRequest) -> None:
    """Fix a device's rung, which then wins over its budget. The fleet makes the rung if it is missing."""
    api.command(device_changes.set_rung, name, body.rung)


@writing.post("/devices/{name}/revoke", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def revoke(api: ApiDep, name: DeviceName) -> None:
    """Remove a device from the fleet. Joining again under its id requires a new token."""
    api.command(fleet_commands.revoke, name)


@writing.post("/devices/{name}/forget", responses=MISSING)
def forget(api: ApiDep, name: DeviceName) -> device_schemas.ForgottenView:
    """Remove a device, and what the fleet learned from its pictures; the response says what remains."""
    return device_schemas.ForgottenView(**asdict(api.command(fleet_commands.forget, name)))


@writing.post("/devices/{name}/quarantine", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def shut_out(api: ApiDep, name: DeviceName, body: device_schemas.QuarantineRequest) -> None:
    """Stop assigning training to a device until it is released; it keeps its model."""
    api.command(fleet_commands.shut_out, name, body.reason)


@writing.post("/devices/{name}/release", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def release(api: ApiDep, name: DeviceName) -> None:
    """Release a device from quarantine and clear its record of suspicious updates."""
    api.command(fleet_commands.release, name)


def fetch_log(api: ApiContext, device: str) -> list[str]:
    """Fetch the last lines of a device's log, oldest first. They are not stored.

    Raises:
        CommandRefused: the device is unknown or offline, or its agent is too old.
        Busy: it did not respond.
    """
    requests = api.fleet.log_requests
    request, answer = requests.begin(device)
    try:
        api.command(request_log, device, request)
        return list(answer.result(LOG_WAIT_S))
    except TimeoutError as error:
        raise Busy(f"{device} did not respond within {LOG_WAIT_S:g} s; try again") from error
    finally:
        requests.end(device, request)
