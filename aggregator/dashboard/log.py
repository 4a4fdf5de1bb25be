"""The Log page: the audit log, newest first, filtered by the URL."""

from collections.abc import Sequence
from dataclasses import asdict
from datetime import date, datetime, time, timedelta
from typing import Final
from urllib.parse import urlencode

from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.queries import Page as Rows
from bitfleet.aggregator.api.queries import Window
from bitfleet.aggregator.api.queries.audit import AuditFilter, audit_views
from bitfleet.aggregator.api.views.audit import ACTIONS, AuditView, Only, describe_details, describe_entry
from bitfleet.aggregator.dashboard.forms import only_for
from bitfleet.aggregator.dashboard.frame import Page
from bitfleet.aggregator.dashboard.live import MOST_SHOWN, PageContext
from bitfleet.aggregator.dashboard.parts import (
    Column,
    badge,
    box,
    card,
    empty,
    filter_field,
    filter_select,
    heading,
    link,
    say,
    show_more,
    small,
    table,
    tabs,
    when,
)
from bitfleet.aggregator.storage.audit import DONE, INCOMPLETE
from bitfleet.aggregator.storage.store import JobSession

STEP: Final = 50
KINDS: Final = {only.value: only.name.capitalize() for only in Only}


def read(session: JobSession, context: PageContext) -> Rows[AuditView]:
    if not context.may("audit_log"):
        return Rows([])
    return audit_views(session, Window(context.shown(STEP)), _filter(context), newest_first=True)


def _filter(context: PageContext) -> AuditFilter:
    who, device, action, only = (context.query.get(name, "").strip() for name in ("who", "device", "action", "only"))
    since = _midnight(context, "since")
    until = _midnight(context, "until", days_later=1)
    return AuditFilter(who, device, action, Only(only) if only in KINDS else None, since, until)


def _midnight(context: PageContext, name: str, days_later: int = 0) -> float | None:
    """Return the start of a day given in the URL, in the browser's time zone; None if it is not a date."""
    try:
        day = date.fromisoformat(context.query.get(name, "")) + timedelta(days_later)
    except (ValueError, OverflowError):
        return None
    return datetime.combine(day, time(), context.zone).timestamp()


def show(context: PageContext, view: Rows[AuditView]) -> None:
    wanted = {name: value for name, value in asdict(_filter(context)).items() if value}
    with heading("Log", "What people and devices did."):
        if view.rows:
            link("Download as CSV", f"{API}/audit.csv?{urlencode(wanted)}", "button").props["download"] = "audit.csv"
    if not context.may("audit_log"):
        only_for("audit_log", "The log")
        return
    with box("stack"):
        _filters(context)
        if view.rows:
            _entries(context, view)
        elif wanted:
            empty("No matching entry", "Enter the full name of a user, or the full id of a device.")
        else:
            empty("Nothing has happened yet", "Commands, sign-ins and devices that join will be listed here.")


def _filters(context: PageContext) -> None:
    tabs("Kinds of entries", {"": "All", **KINDS}, context.query, "only")
    with box("row filters"):
        filter_field("Who", "who")
        filter_field("Device", "device")
        filter_select("Action", "action", dict(sorted(ACTIONS.items(), key=lambda pair: pair[1])))
        filter_field("First day", "since", "date")
        filter_field("Last day", "until", "date")


def _entries(context: PageContext, view: Rows[AuditView]) -> None:
    with card(classes="flush"):
        table(view.rows, COLUMNS)
        if view.next and len(view.rows) < MOST_SHOWN:
            show_more(context.query, len(view.rows), STEP)
        elif view.next:
            say("For older entries, choose a last day or download the log.", "foot soft small", "p")


def _what(row: AuditView) -> None:
    with box("named", "span"):
        say(describe_entry(row))
        if row.outcome.startswith(INCOMPLETE):
            badge("refused", INCOMPLETE)
        elif row.outcome != DONE:
            badge("refused", "rejected")


def _details(row: AuditView) -> object:
    return small("; ".join(filter(None, ["" if row.outcome == DONE else row.outcome, describe_details(row.detail)])))


COLUMNS: Final[Sequence[Column[AuditView]]] = (
    Column("When", lambda row: when(row.at, "at")),
    Column("Who", lambda row: row.who),
    Column("What", _what, wide=True),
    Column("Details", _details, wide=True),
)
PAGE: Final = Page("/log", "Log", read, show)
