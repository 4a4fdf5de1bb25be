"""Notify people when a problem becomes critical and when it is resolved, once each.

Open problems and undelivered notifications are stored in a file, not in the database, because an unavailable database
is one of the problems to report. While the disk is full they are kept in memory.
"""

import logging
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Final

from pydantic import BaseModel
from sqlalchemy.exc import SQLAlchemyError

from bitfleet.aggregator import health
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.health import Kind, Problem, Severity
from bitfleet.aggregator.health.recipients import TIMEOUT_S, Notification, NotificationError, Recipient, recipients_of
from bitfleet.aggregator.storage.databases.base import StoreError
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.number_formats import span
from bitfleet.common.threads import running_thread
from bitfleet.protocol.text import printable

FILE: Final = "notifications.json"
CHECK_EVERY_S: Final = 15.0
CRITICAL_AFTER_S: Final = 30.0
"""Shorter problems, such as devices reconnecting after a restart, should not wake anybody."""
RESOLVED_AFTER_S: Final = 180.0
"""A problem that returns within this time counts as the same one."""
MAX_RETRY_DELAY_S: Final = 600.0
MAX_PENDING: Final = 100
"""The queue length per recipient. Beyond it, the oldest notifications are dropped."""
NO_DATABASE: Final = Problem(
    Kind.ERROR, Severity.CRITICAL, "The aggregator cannot read its database", "Check the database server and its disk."
)

log = logging.getLogger("bitfleet.aggregator")


class _State(BaseModel):
    open: dict[str, Notification] = {}
    """The notification that announced each open problem, by `_key`."""
    pending: dict[str, list[Notification]] = {}
    """Undelivered notifications by recipient digest, oldest first."""


class Notifier:
    """Watches the fleet's problems in its own thread, so that rounds never wait for a delivery."""

    def __init__(self, fleet: FleetContext, recipients: Sequence[Recipient], state_dir: Path) -> None:
        self._fleet = fleet
        self._recipients = recipients
        self._file = state_dir / FILE
        self._state = state = _load(self._file)
        self._saved = state.model_dump_json()
        state.pending = {each.digest: state.pending.get(each.digest, [*state.open.values()]) for each in recipients}
        self._changed_at: dict[str, float] = {}
        self._failing_since: dict[Recipient, float] = {}
        self._retry_at: dict[Recipient, float] = {}
        self._stopping = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        with running_thread("notifications", self._run, self._stopping, wait_s=TIMEOUT_S):
            yield

    def _run(self) -> None:
        while not self._stopping.wait(CHECK_EVERY_S):
            try:
                self.check()
            except Exception:
                log.exception("could not check for notifications")

    def check(self) -> None:
        """Queue a notification for each change that has persisted, and deliver those that are due."""
        now = self._fleet.monotonic()
        state = self._state
        critical, unknown = self._problems()
        changed = (critical.keys() ^ state.open.keys()) - unknown
        changed |= {key for key in critical.keys() & state.open.keys() if _has_spread(critical[key], state.open[key])}
        self._changed_at = {key: self._changed_at.get(key, now) for key in sorted(changed)}
        for key, since in list(self._changed_at.items()):
            if key in critical and now - since >= CRITICAL_AFTER_S:
                state.open[key] = _critical(
                    self._fleet.topics.fleet, critical[key], self._fleet.clock() - (now - since)
                )
                self._queue(key, state.open[key])
            elif key not in critical and now - since >= RESOLVED_AFTER_S:
                self._queue(key, _resolved(state.open.pop(key), self._fleet.clock() - (now - since)))
        self._save()
        for recipient in self._recipients:
            if now >= self._retry_at.get(recipient, now):
                self._deliver(recipient, now)

    def _problems(self) -> tuple[dict[str, Problem], set[str]]:
        """The critical problems, and the keys of open problems that cannot be checked at the moment."""
        try:
            with self._fleet.store.reading() as session:
                found = health.current(session, self._fleet)
        except (SQLAlchemyError, StoreError):
            return {"/database": NO_DATABASE}, set(self._state.open)
        leaves = self._fleet.peers.all()
        offline = tuple(f"{leaf.name}/" for leaf in leaves if not leaf.is_there)
        critical = {_key(each): each for each in reversed(found) if each.severity is Severity.CRITICAL}
        return critical, {key for key in self._state.open if key.startswith(offline)}

    def _queue(self, key: str, notification: Notification) -> None:
        del self._changed_at[key]
        for queue in self._state.pending.values():
            queue.append(notification)
            del queue[:-MAX_PENDING]

    def _deliver(self, recipient: Recipient, now: float) -> None:
        queue = self._state.pending[recipient.digest]
        while queue and not self._stopping.is_set():
            try:
                recipient.send(queue[0])
            except NotificationError as error:
                if recipient not in self._failing_since:
                    log.warning("%s; will retry", error)
                failing_s = now - self._failing_since.setdefault(recipient, now)
                self._retry_at[recipient] = now + min(failing_s, MAX_RETRY_DELAY_S)
                return
            self._failing_since.pop(recipient, None)
            sent = queue.pop(0)
            self._save()
            log.info("%s: sent %r", recipient.name, sent.title)

    def _save(self) -> None:
        text = self._state.model_dump_json()
        if text != self._saved:
            with suppress(OSError):  # the next check tries again
                write_atomic(self._file, text.encode())
                self._saved = text


def notifying(fleet: FleetContext, urls: Sequence[str], state_dir: Path) -> AbstractContextManager[None]:
    """Send notifications while the block runs. Raises NotificationError for an invalid URL."""
    return Notifier(fleet, recipients_of(urls), state_dir).running() if urls else nullcontext()


def _load(file: Path) -> _State:
    try:
        return _State.model_validate_json(file.read_bytes())
    except FileNotFoundError:
        return _State()
    except (OSError, ValueError):
        log.warning("%s is not readable: open problems will be reported again", file)
        return _State()


def _key(problem: Problem) -> str:
    """Identify a problem independently of its wording, round and devices."""
    return f"{problem.leaf}/{problem.job}/{problem.kind}"


def _has_spread(problem: Problem, opened: Notification) -> bool:
    """Whether another camera has died. It may belong to another home than the first."""
    return problem.kind is Kind.ERROR and not set(problem.devices) <= set((opened.problem or {}).get("devices", ()))


def _critical(fleet: str, problem: Problem, at: float) -> Notification:
    where = f"Leaf aggregator {problem.leaf}: " if problem.leaf else ""
    began = time.strftime("Noticed at %Y-%m-%d %H:%M %Z", time.localtime(at))
    lines = filter(None, [where + problem.summary, problem.remedy, problem.command, began])
    message = "\n".join(map(printable, lines))
    return Notification("critical", fleet, f"Fleet {fleet} needs attention", message, at, asdict(problem))


def _resolved(opened: Notification, at: float) -> Notification:
    message = f"Resolved after {span(max(0.0, at - opened.time))}: {opened.message.splitlines()[0]}"
    return Notification(
        "resolved", opened.fleet, f"Fleet {opened.fleet}: problem resolved", message, at, opened.problem
    )
