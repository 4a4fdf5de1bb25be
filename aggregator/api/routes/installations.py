"""The routes for the record of the files that devices have run."""

from typing import Annotated

from anyio import from_thread
from fastapi import Depends, Query, Request

from bitfleet.aggregator.api.auth import ApiDep
from bitfleet.aggregator.api.queries import Page, require_device
from bitfleet.aggregator.api.queries.installations import installations_of, installed_everywhere
from bitfleet.aggregator.api.routes import LATEST, MISSING, PAGED, DeviceName, PagerDep, reading_router
from bitfleet.aggregator.api.routes.leaves import LeafList, at_its_leaf, is_in_leaves, with_rows_of_leaves
from bitfleet.aggregator.api.views.installations import InstallationView

reading = reading_router()
_At = Annotated[float | None, Query(ge=0, le=LATEST, description="a Unix time: only what was running then")]


@reading.get("/installations", responses=PAGED)
def installations(api: ApiDep, request: Request, pager: PagerDep, at: _At = None) -> list[InstallationView]:
    """The file that each device runs, or ran at a time, in pages. A root adds the devices of each reachable leaf."""
    page: Page[InstallationView] = Page([])
    if not is_in_leaves(pager.window):
        with api.context.store.reading() as session:
            page = installed_everywhere(session, api.fleet, pager.window, at)
    leaves = api.fleet.peers.all()
    if leaves and not page.next:
        wanted = LeafList("/installations", InstallationView, {} if at is None else {"at": at})
        page = from_thread.run(with_rows_of_leaves, request, leaves, page, pager.window, wanted)
    return pager.show(page)


@reading.get("/devices/{name}/installations", responses=PAGED | MISSING, dependencies=[Depends(at_its_leaf)])
def installations_of_device(api: ApiDep, name: DeviceName, pager: PagerDep, at: _At = None) -> list[InstallationView]:
    """The files that a device has run, with their SHA-256, newest first, in pages."""
    with api.context.store.reading() as session:
        require_device(session, name)
        return pager.show(installations_of(session, api.fleet, name, pager.window, at))
