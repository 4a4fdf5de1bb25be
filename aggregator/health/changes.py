"""Changes to many devices that have not reached all of them (`aggregator.api.large_changes`)."""

from collections.abc import Iterator
from typing import Final

from bitfleet.aggregator.health.problem import Kind, Problem, Severity
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.entries import PendingChange
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.common.number_formats import plural
from bitfleet.common.spelling import spell

_SUBJECTS: Final = {
    "set_budget": "A change of the energy budget",
    "set_training_budget": "A change of the training budget",
    "set_rung": "A change of the rung",
    "set_group": "A change of the group",
    "quarantine": "A quarantine",
    "release": "A release from quarantine",
    "revoke": "A removal",
    "forget": "A request to forget",
}


def problems(session: JobSession) -> Iterator[Problem]:
    """There is at most one, since notifications and the page tell problems apart by their kind."""
    pending = entries.PENDING_CHANGE.get(session, entries.FLEET)
    stopped = entries.STOPPED_CHANGES.get(session, entries.FLEET) or []
    is_failing = pending is not None and bool(pending.error)
    changes = [*stopped, pending] if pending and is_failing else stopped
    if not changes:
        return
    remedy = (
        "It is tried again. You can also cancel it." if is_failing else "Repeat it once that is fixed, or cancel it."
    )
    yield Problem(
        Kind.INCOMPLETE_CHANGE,
        Severity.WARNING,
        ". ".join(map(_describe, changes)),
        remedy,
        command=spell("cancel-change"),
        action="cancel_change",
        since=changes[0].failed_at,
        devices=tuple(sorted({name for change in changes for name in change.devices})),
    )


def _describe(change: PendingChange) -> str:
    subject = _SUBJECTS[change.change["action"]]
    return f"{subject} has not reached {plural(len(change.devices), 'device')}: {change.error}"
