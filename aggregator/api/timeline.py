"""What changed in a job, from the audit log, rounds that were rolled back, and devices that are offline."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from sqlalchemy import ColumnElement, Integer, cast, func, select
from sqlalchemy.orm import InstrumentedAttribute

from aggregator import devices
from aggregator.api import actions
from aggregator.api.audit import AuditFilter
from aggregator.api.members import AuditView
from aggregator.api.paging import view
from aggregator.context import JobContext
from aggregator.models import evaluation, release, scores, versions
from aggregator.policy.reasons import Ending
from aggregator.storage.audit import DONE
from aggregator.storage.store import JobSession
from aggregator.storage.tables import MAIN, Audit, Device, Model, Round, RoundState
from protocol.cli.text import plural
from protocol.wire.messages import Status

BUDGETS: Final = "budgets"
DEVICES: Final = "devices"
AGENTS: Final = "agents"
SETTINGS: Final = "settings"
ROLLBACKS: Final = "rollbacks"
ACTIONS: Final = {
    BUDGETS: ("set_budget", "set_training_budget"),
    DEVICES: ("revoke", "forget", "shut_out", "release", "set_group"),
    AGENTS: ("add_agent", "stop_agent", "resume_agent"),
    SETTINGS: ("change_settings", "name_classes", "change_class", "pause", "resume", "accept_fall"),
    ROLLBACKS: ("go_back", "reset_model", "reset_rung", "undo_fall", "restore_backup"),
}
"""Actions of the audit log, by kind of change."""
KINDS: Final = {action: kind for kind, some in ACTIONS.items() for action in some}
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


def events(session: JobSession) -> list[Event]:
    """The latest changes of the session's job, newest first."""
    found = [*commands(session, KINDS), *_joined(session), *_offline(session), *_rolled_back(session)]
    return sorted(found, key=lambda event: event.at, reverse=True)[:MOST]


def revision(session: JobSession) -> object:
    """Return a value that changes with nearly every new event, and is much cheaper to read than the events."""
    latest = select(Audit.id, Audit.action).order_by(Audit.id.desc()).limit(MOST).subquery()
    command = select(func.max(latest.c.id)).where(latest.c.action.in_([*KINDS, "join", "approve"]))
    offline = select(func.count()).where(devices.belongs(session), Device.status == Status.OFFLINE.value)
    return session.scalar(command), session.scalar(offline)


@dataclass(frozen=True, slots=True)
class Rated:
    """A released version's accuracy on the devices' own pictures, and on their validation pictures, if known."""

    version: int
    rung: str
    at: float
    accuracy: float | None
    on_validation: float | None
    is_trained: bool


def stored_ratings(session: JobSession, context: JobContext) -> list[Rated]:
    """List the latest versions of all rungs with a solved classifier, oldest first."""
    if not release.of(context.job).devices_evaluate:
        return []
    most = min(MOST, MOST_SCORES // max(1, len(scores.stored_for(session, versions.current(session).backbone))))
    rows = select(Model).where(Model.released, Model.held_out != "").order_by(Model.version.desc()).limit(most)
    found = []
    for row in reversed(session.scalars(rows).all()):
        own = scores.of_version(row)
        accuracy = scores.accuracy(own) if row.rated_accuracy is None else row.rated_accuracy
        on_validation = scores.on_validation(own)[0] if scores.has_validation(own) else None
        found.append(Rated(row.version, row.rung, row.made_at, accuracy, on_validation, bool(row.trained)))
    return found


def rated_by_devices(session: JobSession, context: JobContext, stored: Sequence[Rated]) -> list[Rated]:
    """Bring `stored_ratings` up to date for the versions that devices run."""
    live = evaluation.by_version(session, context) if stored else {}
    return [replace(each, accuracy=live[each.version].overall) if each.version in live else each for each in stored]


def by_rung(rated: Sequence[Rated]) -> tuple[dict[str, list[tuple[float, float]]], bool]:
    """Return each rung's times and accuracies, and whether all are of the validation pictures.

    Fine-tuned versions are measured on those alone, and they may be much easier or harder than the others.
    """
    pretrained = [each for each in rated if not each.is_trained]
    is_known = not pretrained or any(each.on_validation is not None for each in pretrained)
    is_validation = is_known and len(pretrained) < len(rated)
    found = dict[str, list[tuple[float, float]]]()
    for each in rated:
        accuracy = each.on_validation if is_validation and not each.is_trained else each.accuracy
        if accuracy is not None:
            found.setdefault(each.rung, []).append((each.at, accuracy))
    return found, is_validation


def commands(session: JobSession, wanted: Collection[str], device: str = "") -> Iterator[Event]:
    """The latest commands with these actions that concern the session's job, or one device."""
    done = select(Audit).where(Audit.action.in_(list(wanted)), Audit.outcome == DONE)
    rows = session.scalars(done.where(*AuditFilter(device=device).conditions()).order_by(Audit.id.desc()).limit(MOST))
    entries = [view(AuditView, row).model_dump() for row in rows]
    elsewhere = set(session.scalars(select(Device.id).where(Device.job != session.job))) if entries else set()
    for entry in entries:
        kind = KINDS[entry["action"]]
        action = entry["action"]
        if kind in {BUDGETS, DEVICES}:
            # A new group may have taken the devices out of this job.
            concerns = bool(device) or action == "set_group" or not elsewhere.issuperset(actions.objects(entry))
        else:
            job = entry["object"] if action == "change_settings" else entry["detail"].pop("job", MAIN)
            concerns = kind == AGENTS or action == "restore_backup" or job == session.job
        if concerns:
            sentence = actions.sentence(entry)
            details = "" if action in {"add_agent", "restore_backup"} else actions.details(entry["detail"])
            text = sentence[0].upper() + sentence[1:] + (f": {details}" if details else "")
            yield Event(entry["at"], kind, text, entry["who"])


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
    """Yield automatic rollbacks. An operator's rollback is also a round, but it comes from the audit log."""
    automatic = (Round.state == RoundState.ROLLED_BACK) & (Round.ending != Ending.RESTORED_BY_OPERATOR)
    rows = select(Round.number, func.coalesce(Round.closed_at, Round.opened_at), Round.note).where(automatic)
    for number, at, note in session.execute(rows.order_by(Round.number.desc()).limit(MOST)):
        yield Event(at, ROLLBACKS, f"Round {number}: {note}")
