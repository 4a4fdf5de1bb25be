"""Reads the audit log, and makes a job's timeline from it, from rollbacks, and from devices that came and went."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Annotated, Final

from fastapi import Query
from sqlalchemy import ColumnElement, Integer, cast, func, select
from sqlalchemy.orm import InstrumentedAttribute

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.queries import LARGEST, Page, Window, page_of, view
from bitfleet.aggregator.api.views.audit import AuditView, Only, describe_details, describe_entry, entry_objects
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import evaluation, scores, versions
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.roles import Role
from bitfleet.aggregator.storage.audit import DONE
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import MAIN, Audit, Device, Model, Round, RoundState
from bitfleet.common.number_formats import plural
from bitfleet.protocol.model.rungs import with_pixels
from bitfleet.protocol.wire.messages import Status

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


def audit_entries(session: JobSession, wanted: AuditFilter) -> Iterator[AuditView]:
    """All matching entries, newest first, read one page at a time."""
    cursor = ""
    while True:
        page = audit_views(session, Window(LARGEST, cursor), wanted, newest_first=True)
        yield from page.rows
        if not (cursor := page.next):
            return


# --- the timeline ---


BUDGETS: Final = "budgets"
DEVICES: Final = "devices"
AGENTS: Final = "agents"
SETTINGS: Final = "settings"
ROLLBACKS: Final = "rollbacks"
PINS: Final = "pins"
EVENT_ACTIONS: Final = {
    BUDGETS: ("set_budget", "set_training_budget", "set_rung"),
    DEVICES: ("revoke", "forget", "shut_out", "release", "set_group"),
    AGENTS: ("add_agent", "stop_agent", "resume_agent"),
    SETTINGS: ("change_settings", "name_classes", "change_class", "pause", "resume", "accept_fall", "accept_labels"),
    PINS: ("pin", "unpin", "pin_job", "unpin_job"),
    ROLLBACKS: ("roll_back", "go_back", "reset_model", "reset_rung", "undo_fall", "restore_backup"),
}
"""Actions of the audit log, by kind of change."""
KINDS: Final = {action: kind for kind, some in EVENT_ACTIONS.items() for action in some}
MOST: Final = 200
"""A chart has no room for more marks."""
MOST_SCORES: Final = 4000
"""Reading more scores of devices would slow down the page, so a large fleet charts fewer versions."""
TOGETHER_S: Final = 600
"""Devices that join or go offline within the same ten minutes are one event."""


@dataclass(frozen=True, slots=True)
class Event:
    """One change; `who` is empty unless it was a command."""

    at: float
    kind: str
    text: str
    who: str = ""


def job_events(session: JobSession) -> list[Event]:
    """The latest changes of the session's job, newest first."""
    found = [*command_events(session, KINDS), *_joined(session), *_offline(session), *_rolled_back(session)]
    return sorted(found, key=lambda event: event.at, reverse=True)[:MOST]


def events_revision(session: JobSession) -> object:
    """Return a value that changes with nearly every new event, and is much cheaper to read than the events."""
    latest = select(Audit.id, Audit.action).order_by(Audit.id.desc()).limit(MOST).subquery()
    command = select(func.max(latest.c.id)).where(latest.c.action.in_([*KINDS, "join", "approve"]))
    offline = select(func.count()).where(devices.belongs(session), Device.status == Status.OFFLINE.value)
    return session.scalar(command), session.scalar(offline)


def accuracy_by_rung(session: JobSession, context: JobContext) -> tuple[dict[str, list[tuple[float, float]]], str]:
    """Return the times and accuracies of each rung's latest versions, and the pictures that they apply to.

    Versions on another basis than the newest are left out, since a line to them would show a change that never was.
    """
    most = min(MOST, MOST_SCORES // max(1, len(scores.stored_for(session, versions.current(session).backbone))))
    rows = select(Model).where(Model.released, Model.held_out != "").order_by(Model.version.desc()).limit(most)
    points = dict[str, list[tuple[float, float]]]()
    applies_to = ""
    for row in session.scalars(rows).all():
        accuracy = evaluation.accuracy_of(session, context, row)
        if accuracy and applies_to in {"", accuracy.applies_to}:
            applies_to = accuracy.applies_to
            points.setdefault(with_pixels(row.rung, context.job.network), []).insert(0, (row.made_at, accuracy.value))
    return points, applies_to


def command_events(session: JobSession, wanted: Collection[str], device: str = "") -> Iterator[Event]:
    """The latest commands with these actions that concern the session's job, or one device."""
    done = select(Audit).where(Audit.action.in_(list(wanted)), Audit.outcome == DONE)
    rows = session.scalars(done.where(*AuditFilter(device=device).conditions()).order_by(Audit.id.desc()).limit(MOST))
    entries = [view(AuditView, row) for row in rows]
    elsewhere = set(session.scalars(select(Device.id).where(Device.job != session.job))) if entries else set()
    for entry in entries:
        kind = KINDS[entry.action]
        action = entry.action
        if kind in {BUDGETS, DEVICES} or action in {"pin", "unpin"}:
            # A new group may have taken the devices out of this job.
            concerns = bool(device) or action == "set_group" or not elsewhere.issuperset(entry_objects(entry))
        else:
            job = entry.object if action == "change_settings" else entry.detail.pop("job", MAIN)
            concerns = kind == AGENTS or action == "restore_backup" or job == session.job
        if concerns:
            sentence = describe_entry(entry)
            details = "" if action in {"add_agent", "restore_backup"} else describe_details(entry.detail)
            text = sentence[0].upper() + sentence[1:] + (f": {details}" if details else "")
            yield Event(entry.at, kind, text, entry.who)


def _joined(session: JobSession) -> Iterator[Event]:
    return _together(session, Device.joined_at, Device.job == session.job, "joined")


def _offline(session: JobSession) -> Iterator[Event]:
    gone = devices.belongs(session) & (Device.status == Status.OFFLINE.value) & (Device.seen_at > 0)
    return _together(session, Device.seen_at, gone, "went offline")


def _together(
    session: JobSession, at: InstrumentedAttribute[float], meant: ColumnElement[bool], what: str
) -> Iterator[Event]:
    period = cast(at / TOGETHER_S, Integer).label("period")
    groups = select(period, func.max(at), func.min(Device.id), func.count()).where(meant).group_by(period)
    for _, last_at, first, count in session.execute(groups.order_by(period.desc()).limit(MOST)):
        others = f" and {plural(count - 1, 'other device')}" if count > 1 else ""
        yield Event(last_at, DEVICES, f"{first}{others} {what}")


def _rolled_back(session: JobSession) -> Iterator[Event]:
    """Yield automatic rollbacks. An operator's restore is also a round, but it comes from the audit log."""
    automatic = (Round.state == RoundState.ROLLED_BACK) & (Round.ending != Ending.RESTORED_BY_OPERATOR)
    rows = select(Round.number, func.coalesce(Round.closed_at, Round.opened_at), Round.note).where(automatic)
    for number, at, note in session.execute(rows.order_by(Round.number.desc()).limit(MOST)):
        yield Event(at, ROLLBACKS, f"Round {number}: {note}")
