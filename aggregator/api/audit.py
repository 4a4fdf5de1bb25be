"""Queries and routes for the audit log."""

from collections.abc import Iterator
from dataclasses import dataclass
from http import HTTPStatus
from typing import Annotated, Final

from fastapi import APIRouter, Depends, Query, Response
from sqlalchemy import ColumnElement

from bitfleet.aggregator.api.actions import Only, as_csv
from bitfleet.aggregator.api.auth import ApiDep, signed_in
from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.members import AuditView
from bitfleet.aggregator.api.paging import LARGEST, PAGED, NewestFirst, Page, PagerDep, Window, page_of, view
from bitfleet.aggregator.api.problems import documented
from bitfleet.aggregator.api.routing import REFUSED, reading_router
from bitfleet.aggregator.roles import Role
from bitfleet.aggregator.storage.audit import DONE
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Audit

TEXT: Final = r"^[^\x00]{0,100}$"


@dataclass(frozen=True)
class AuditFilter:
    """Which entries to read; empty fields match all."""

    who: Annotated[str, Query(pattern=TEXT, description="the user or device that acted")] = ""
    device: Annotated[str, Query(pattern=TEXT, description="id of the affected device")] = ""
    action: Annotated[str, Query(pattern=TEXT, examples=["set_budget"])] = ""
    only: Only | None = None
    since: Annotated[float | None, Query(allow_inf_nan=False, description="seconds since 1970")] = None
    until: Annotated[float | None, Query(allow_inf_nan=False, description="seconds since 1970, exclusive")] = None

    def conditions(self) -> Iterator[ColumnElement[bool]]:
        if self.who:
            yield Audit.who == self.who
        if self.device:
            among_several = Audit.detail["devices"].as_string().contains(f'"{self.device}"', autoescape=True)
            yield (Audit.object == self.device) | among_several
        if self.action:
            yield Audit.action == self.action
        if self.since is not None:
            yield Audit.at >= self.since
        if self.until is not None:
            yield Audit.at < self.until
        match self.only:
            case Only.PEOPLE:
                yield Audit.role != Role.DEVICE.value
            case Only.DEVICES:
                yield Audit.role == Role.DEVICE.value
            case Only.REJECTED:
                yield Audit.outcome != DONE


def audit_views(session: JobSession, window: Window, wanted: AuditFilter, *, newest_first: bool) -> Page[AuditView]:
    page = page_of(session, Audit, list(wanted.conditions()), [Audit.id], window, newest_first=newest_first)
    return page.map(lambda row: view(AuditView, row))


def every(session: JobSession, wanted: AuditFilter) -> Iterator[AuditView]:
    """All matching entries, newest first, read one page at a time."""
    cursor = ""
    while True:
        page = audit_views(session, Window(LARGEST, cursor), wanted, newest_first=True)
        yield from page.rows
        if not (cursor := page.next):
            return


reading = reading_router()
downloads = APIRouter(
    prefix=API, dependencies=[Depends(signed_in)], responses=documented(*REFUSED, HTTPStatus.UNPROCESSABLE_ENTITY)
)
FilterDep = Annotated[AuditFilter, Depends()]


class CsvResponse(Response):
    """A CSV file."""

    media_type = "text/csv"


@reading.get("/audit", responses=PAGED)
def audit_log(api: ApiDep, pager: PagerDep, wanted: FilterDep, *, newest_first: NewestFirst = False) -> list[AuditView]:
    """The audit log, or its matching entries, in pages."""
    with api.fleet.store.reading() as session:
        return pager.show(audit_views(session, pager.window, wanted, newest_first=newest_first))


@downloads.get("/audit.csv", response_class=CsvResponse)
def audit_csv(api: ApiDep, wanted: FilterDep) -> CsvResponse:
    """All matching entries for a spreadsheet, newest first. Text that looks like a formula is prefixed with `'`."""
    with api.fleet.store.reading() as session:
        content = as_csv(entry.model_dump() for entry in every(session, wanted))
    headers = {"Content-Disposition": 'attachment; filename="audit.csv"', "Cache-Control": "no-store"}
    return CsvResponse(content, headers=headers)
