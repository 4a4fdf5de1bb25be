"""The ways in which updates reach a round's `Sum`: directly, under masks (`masked`), or through `leaves`."""

from math import sqrt

from sqlalchemy import ColumnElement, select

from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.rounds import kinds, leaves, masked
from bitfleet.aggregator.rounds.kinds.base import Sum
from bitfleet.aggregator.scheduler.ladder import flipping
from bitfleet.aggregator.scheduler.tasks import offer_of
from bitfleet.aggregator.scheduler.view import Part
from bitfleet.aggregator.storage import stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_rounds import IS_ROUND_OF_UPDATE
from bitfleet.aggregator.storage.tables import Device, Model, Round, RoundCode, Task, Update

# --- updates that devices have sent to this aggregator, without masks ---


def _direct_parts(session: JobSession, current: Round) -> list[Part]:
    """List what a closed round adds up, except for devices that were quarantined since."""
    if kinds.of_round(current).keeps_sums:
        backbone = session.get_one(Model, current.base_version).backbone
        return [
            Part(
                row.digest,
                row.pictures,
                row.device,
                row.leaf,
                doubt=row.doubt,
                received_at=row.received_at,
                checked_at=row.checked_at,
                flips=flipping.flips_in(row),
            )
            for row in stored_sums.usable_sums(session, backbone)
        ]
    columns = select(Update.digest, Update.samples, Update.norm, Round.base_version, Task)
    joined = (
        columns.select_from(Update)
        .join(Task, Task.id == Update.task)
        .join(Device, Device.id == Update.device)
        .join(Round, IS_ROUND_OF_UPDATE)
    )
    rows = joined.where(Update.merged == current.number, Device.quarantined == "").order_by(Update.task)
    return [
        Part(
            digest,
            late_weight(samples, current.base_version - version),
            task.device,
            task=task.id,
            precision=task.precision,
            norm=norm,
            steps=offer_of(task).most_steps if current.kind == RoundCode.TUNE else 0,
        )
        for digest, samples, norm, version, task in session.execute(rows)
    ]


def late_weight(samples: int, staleness: int) -> int:
    """Return n / √(1 + s), as in FedBuff. It is an integer, so that sums do not depend on their order."""
    return max(1, round(samples / sqrt(1 + staleness)))


def can_merge(job: Job, current: Round) -> ColumnElement[bool]:
    """SQL condition for the accepted updates that this round can merge, including late ones."""
    return may_wait(job, current) & Update.device.in_(select(Device.id).where(Device.quarantined == ""))


def may_wait(job: Job, current: Round) -> ColumnElement[bool]:
    """Like `can_merge`, but including updates from quarantined devices."""
    is_own = Update.round == current.number
    return Update.accepted & Update.merged.is_(None) & (is_own | kinds.of_round(current).late(job, current))


def collect(total: Sum) -> None:
    """Fill a sum with everything that its round has collected. Raises the errors of `Sum`."""
    if total.current.masks:
        masked.add_to(total)
        return
    with total.context.store.reading() as session:
        parts = [*_direct_parts(session, total.current), *leaves.parts(session, total.current)]
    for part in parts:
        (total.merge if part.leaf else total.add)(part)
