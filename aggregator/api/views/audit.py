"""Audit log entries as readable text, and as CSV that is safe to open in a spreadsheet."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any, Final

from pydantic import Field

from bitfleet.aggregator.api.views import Column, Table, Time, View, some_of
from bitfleet.common.number_formats import size, span
from bitfleet.common.text import csv_text
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY

ACTIONS: Final = {
    "abort_round": "aborted the round",
    "accept_fall": "accepted a fall in accuracy",
    "accept_labels": "accepted the labels of",
    "add_agent": "started the rollout of agent",
    "add_job": "added the job",
    "add_user": "added the user",
    "apply": "asked to join",
    "approve": "approved",
    "backup": "made a backup",
    "cancel_change": "cancelled a change to many devices",
    "cancel_rung_request": "cancelled the request for rung",
    "certificate": "received a certificate",
    "change_class": "changed the class",
    "change_devices": "changed several devices",
    "change_settings": "changed the settings of job",
    "create_token": "created a join token",
    "download": "downloaded a model",
    "export": "exported model files",
    "forget": "removed and forgot",
    "forget_leaf": "forgot the leaf aggregator",
    "go_back": "restored the model",
    "reset_rung": "reset the rung",
    "reset_model": "reset the model to the pretrained network",
    "join": "joined",
    "name_classes": "named the classes",
    "pause": "paused rounds",
    "pin": "pinned",
    "pin_job": "pinned the model",
    "prune": "removed old files",
    "reject": "rejected",
    "release": "released from quarantine",
    "remove_job": "removed the job",
    "remove_user": "removed the user",
    "rename": "renamed",
    "request_log": "fetched the log of",
    "request_rung": "requested the rung",
    "restore_backup": "restored a backup",
    "resume": "resumed rounds",
    "resume_agent": "resumed the rollout of agent",
    "revoke": "removed",
    "revoke_token": "revoked the join token",
    "roll_back": "rolled back the model",
    "set_budget": "changed the energy budget of",
    "set_group": "changed the group of",
    "set_rung": "set the rung of",
    "set_training_budget": "changed the training budget of",
    "shut_out": "quarantined",
    "sign_in": "signed in",
    "sign_out": "signed out",
    "stop_agent": "stopped the rollout of agent",
    "undo_fall": "undid a fall in accuracy",
    "unpin": "unpinned",
    "unpin_job": "unpinned the model",
    "wrong_token": "sent a wrong token",
}
"""The action's object follows this phrase."""
LABELS: Final = {"ttl_s": "valid for", "soak_s": "each stage lasts", "shares": "stages", "size_bytes": "size"}
HIDDEN: Final = frozenset({"devices", "signature"})
CSV_COLUMNS: Final = ("id", "time", "who", "role", "action", "description", "object", "outcome", "details")


class Only(StrEnum):
    """Kinds of entries to filter by."""

    PEOPLE = "people"
    DEVICES = "devices"
    REJECTED = "rejected"


class AuditView(View):
    """An audit log entry: an action by a user or a device."""

    id: int
    at: float
    who: str
    role: str
    action: str
    object: str = Field(description="the action's target; empty for the fleet")
    detail: dict[str, Any]
    outcome: str = Field(description="done, incomplete with the reason, or why it was rejected")


def action_verb(action: str) -> str:
    return ACTIONS.get(action, action.replace("_", " "))


def entry_objects(entry: AuditView) -> list[str]:
    """Return an entry's targets: none, one object, or several devices."""
    return [entry.object] if entry.object else list(entry.detail.get("devices", ()))


def describe_entry(entry: AuditView) -> str:
    """Describe the action, leaving out who did it."""
    names = [] if entry.role == "device" else entry_objects(entry)
    if names and entry.action == "undo_fall":
        return f"{action_verb('undo_fall')} and quarantined {some_of(names)}"
    return f"{action_verb(entry.action)} {some_of(names)}".rstrip()


def describe_details(detail: Mapping[str, Any]) -> str:
    return "; ".join(_details(detail))


def _details(detail: Mapping[str, Any]) -> Iterator[str]:
    for name, value in detail.items():
        if isinstance(value, dict):
            yield from _details(value)
        elif name == "joules":
            yield _budget(value)
        elif isinstance(value, str) and " → " in value:  # a setting, under its key in the file
            yield f"{name}: {value}"
        elif name not in HIDDEN and value not in ("", None, []):
            yield f"{LABELS.get(name, name.replace('_', ' '))} {_value(name, value)}"


def _budget(joules: float | str | None) -> str:
    if joules is None:
        return "the device's own limit"
    if isinstance(joules, str) and "Wh" in joules:
        return joules
    return "no limit" if float(joules) >= MAINS_J_PER_DAY else f"{float(joules):.10g} J/day"


def _value(name: str, value: Any) -> str:
    match value:
        case list() | tuple():
            return ", ".join(_value(name, each) for each in value)
        case bool():
            return "yes" if value else "no"
        case int() | float() if name in {"shares", "tolerance"}:
            return f"{100 * value:g}%"
        case int() | float() if name.endswith(("_s", "_bytes")):
            return span(value) if name.endswith("_s") else size(int(value))
        case _:
            return f"“{value}”" if name in {"reason", "note"} else str(value)


def audit_table(entries: Sequence[AuditView]) -> Table[AuditView]:
    columns: list[Column[AuditView]] = [
        Column("when", lambda row: Time(row.at, "at")),
        Column("who", lambda row: row.who),
        Column("action", lambda row: action_verb(row.action)),
        Column("object", lambda row: some_of(entry_objects(row))),
        Column("outcome", lambda row: row.outcome, is_wide=True),
        Column("details", lambda row: describe_details(row.detail), is_wide=True),
        Column("role", lambda row: row.role),
    ]
    return Table(columns, entries)


def audit_as_csv(entries: Iterable[AuditView]) -> bytes:
    """One line per entry and device, in UTF-8 with the byte order mark that Excel needs."""
    rows: list[tuple[str, ...]] = [CSV_COLUMNS]
    for entry in entries:
        at = datetime.fromtimestamp(entry.at, UTC).isoformat(timespec="seconds")
        common = (str(entry.id), at, entry.who, entry.role, entry.action, action_verb(entry.action))
        described = describe_details(entry.detail)
        rows += [(*common, name, entry.outcome, described) for name in entry_objects(entry) or [""]]
    return csv_text(rows, quote_all=True).encode("utf-8-sig")
