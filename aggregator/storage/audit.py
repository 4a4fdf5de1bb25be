"""The audit log: who ran or attempted each command. An entry is written in the command's own transaction.

The log is bounded, and the oldest rows are deleted first. To stop outsiders from flooding it, forged messages are only
counted, and entries for invalid tokens have a quota.
"""

import json
import logging
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, is_dataclass
from inspect import signature
from math import isfinite
from pathlib import Path
from typing import Any, Final

from sqlalchemy import delete, update
from sqlalchemy.orm import Session

from bitfleet.aggregator.roles import Actor, Role
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import Audit
from bitfleet.aggregator.storage.waiting_audit import PREFIX

KEPT: Final = 100_000
"""Number of rows to keep: about 20 MB, enough for years of commands."""
TRIMMED_EVERY: Final = 256
DONE: Final = "done"
INCOMPLETE: Final = "incomplete"
"""Begins the outcome of a change that has reached only some of its devices."""
SECRETS: Final = frozenset({"token", "proof", "request"})
TEXT_AT_MOST: Final = 500
AGGREGATOR: Final = Actor("the aggregator", Role.OPERATOR)
"""The actor of automatic decisions; no user can have this name."""

log = logging.getLogger("bitfleet.aggregator")


@dataclass(frozen=True, slots=True)
class AuditedCommand:
    """A command and its user. `object` is its target, such as a device; `detail` holds the other arguments."""

    actor: Actor
    action: str
    object: str = ""
    detail: Mapping[str, Any] | None = None

    @classmethod
    def of(
        cls, actor: Actor, act: Callable[..., Any], arguments: tuple[Any, ...], named: Mapping[str, Any]
    ) -> "AuditedCommand":
        """Describe a call to a command function. The target is the argument after the context, if it is a string."""
        given = dict(list(signature(act).bind(None, *arguments, **named).arguments.items())[1:])
        about = given.pop(next(iter(given))) if arguments and isinstance(arguments[0], str) else ""
        detail = {name: value for name, value in given.items() if name not in SECRETS}
        return cls(actor, act.__name__, about, detail)


def record(session: Session, command: AuditedCommand, now: float, outcome: str = DONE) -> int:
    """Write an entry and return its id. Occasionally delete the oldest ones."""
    row = Audit(
        at=now,
        who=command.actor.name,
        role=command.actor.role.value,
        action=command.action,
        object=command.object,
        detail=_plain(command.detail or {}),
        outcome=outcome[:TEXT_AT_MOST],
    )
    session.add(row)
    session.flush()
    if row.id % TRIMMED_EVERY == 0:
        session.execute(delete(Audit).where(Audit.id <= row.id - KEPT))
    return row.id


def set_outcome(session: Session, entry_id: int, outcome: str) -> None:
    """Say how a command has ended that took several transactions."""
    session.execute(update(Audit).where(Audit.id == entry_id).values(outcome=outcome[:TEXT_AT_MOST]))


def by_device(session: Session, device: str, action: str, now: float, **detail: str) -> None:
    """Record an action that a device initiated."""
    record(session, AuditedCommand(Actor(device, Role.DEVICE), action, device, detail), now)


def _plain(value: Any) -> Any:
    if value is None or isinstance(value, int) or (isinstance(value, float) and isfinite(value)):
        return value
    if is_dataclass(value) and not isinstance(value, type):
        return _plain(asdict(value))
    if isinstance(value, Mapping):
        return {name: _plain(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(each) for each in value]
    return value.hex() if isinstance(value, bytes) else str(value)[:TEXT_AT_MOST]


def collect(state: Path, store: Store) -> None:
    """Move waiting entries into the audit log."""
    for path in sorted(state.glob(f"{PREFIX}*.json")):
        try:
            entry = json.loads(path.read_bytes())
            command = AuditedCommand(Actor(entry["who"], Role.ADMIN), entry["action"], "", entry["detail"])
            at = float(entry["at"])
        except (ValueError, KeyError, TypeError):
            log.warning("dropping the damaged audit entry %s", path)
        else:
            with store.transaction() as session:
                record(session, command, at)
        path.unlink()
