"""Quarantine excludes a device from training, for a set time or until an operator releases it.

A strike is an outlier (`merge.outliers`) or a rejected update that no correct trainer would send. A quarantined device
keeps its model and stays connected; only its updates are rejected. When the time is up it is on probation, and one more
strike within the window sends it back. A release by an operator clears all strikes.
"""

from typing import Final

from sqlalchemy import or_, select

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.merge.rules import Strikes
from bitfleet.aggregator.problems import Cause
from bitfleet.aggregator.scheduler.tasks import cancel
from bitfleet.aggregator.storage import audit
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Task, Update
from bitfleet.protocol.errors import Refusal

CAUSES: Final = frozenset(
    {Refusal.NOT_FINITE, Refusal.NORM, Refusal.WRONG_SHAPE, Refusal.MALFORMED, Refusal.TOO_LARGE, Refusal.INCOMPLETE}
)
"""Rejections that a correct trainer never causes, unlike a wrong round or a late update."""


def causes(session: JobSession, device: str) -> list[Cause]:
    """List a device's strikes, oldest first."""
    doubtful = or_(Update.doubt != "", Update.refusal.in_([code.value for code in CAUSES]))
    rows = session.scalars(select(Update).where(Update.device == device, doubtful).order_by(*_IN_ORDER))
    return [Cause(row.round, row.task, row.doubt or row.reason) for row in rows]


def judge(session: JobSession, context: JobContext, device: Device) -> bool:
    """Quarantine a device if it has enough strikes. Return whether this call did so."""
    session.flush()
    since = Update.received_at > device.released_at
    rows = session.scalars(select(Update).where(Update.device == device.id, since).order_by(*_IN_ORDER)).all()
    given = [row.doubt or (row.reason if row.refusal in CAUSES else "") for row in rows]
    strikes = Strikes.parse(context.job.quarantine)
    if device.quarantined or not strikes.enough(list(map(bool, given)), on_probation=device.on_probation):
        return False
    recent = [why for why in given[-strikes.window :] if why]
    often = f"suspect updates in {len(recent)} of its last {min(len(given), strikes.window)} rounds"
    rest_s = context.job.quarantine_rest_s
    shut_out(session, context, device, f"{often}, the last: {recent[-1]}", rest_s=rest_s)
    entry = audit.AuditedCommand(audit.AGGREGATOR, "shut_out", device.id, {"reason": device.quarantined})
    audit.record(session, entry, device.quarantined_at)
    return True


def shut_out(session: JobSession, context: JobContext, device: Device, reason: str, *, rest_s: float = 0.0) -> None:
    """Quarantine a device for `rest_s`, or until an operator releases it. Its open tasks are cancelled."""
    now = context.fleet.clock()
    device.quarantined = reason[:400]
    device.quarantined_at = now
    device.quarantined_until = now + rest_s if rest_s else 0.0
    cancel(session, context.fleet, Task.device == device.id)
    context.uploads.drop(device.id)


def release(device: Device, now: float, *, on_probation: bool = False) -> None:
    """Release a device and clear its strikes. On probation, one new strike is enough for another quarantine."""
    device.quarantined = ""
    device.quarantined_until = 0.0
    device.released_at = now
    device.on_probation = on_probation


def release_expired(context: JobContext) -> None:
    """Release, on probation, the job's devices whose quarantine has expired."""
    if not context.job.quarantine_rest_s:
        return
    now = context.fleet.clock()
    rested = Device.quarantined_until.between(1, now)
    over = select(Device).where(Device.job == context.name, Device.quarantined != "", rested)
    with context.store.reading() as session:
        if session.scalars(over).first() is None:
            return
    with context.store.transaction() as session:
        for device in session.scalars(over):
            release(device, now, on_probation=True)


_IN_ORDER: Final = (Update.received_at, Update.round, Update.task)
