"""Forget what the fleet learned from a device. This is exact for a solved classifier; trained layers keep it."""

from dataclasses import dataclass

from sqlalchemy import delete, func, select

from aggregator.context import JobContext
from aggregator.rounds.kinds import score, solve
from aggregator.storage.store import JobSession
from aggregator.storage.tables import MASKED, Device, DeviceSums, Model, Round, Update


@dataclass(frozen=True, slots=True)
class Forgotten:
    """What forgetting a device removed, and what remains.

    Attributes:
        pictures: how many pictures the next version no longer uses.
        trained_rounds: how many rounds trained layers with the device's updates; their effect remains.
        before: the newest version from before those rounds; None if there is none, or no such round.
    """

    pictures: int
    trained_rounds: int
    before: int | None


def delete_sums(session: JobSession, context: JobContext, member: Device) -> int:
    """Delete a device's feature sums, and return their pictures. The next round solves the classifier without them."""
    own = DeviceSums.device == member.id
    rows = session.scalars(select(DeviceSums).where(own).order_by(DeviceSums.received_at.desc())).all()
    if not rows:
        return 0
    session.execute(delete(DeviceSums).where(own))
    still_used = set(session.scalars(select(DeviceSums.digest)))
    unused = {row.digest for row in rows if not row.digest.startswith(MASKED)} - still_used  # masked sums have no file
    context.fleet.blobs.remove(digest for digest in unused if digest in context.fleet.blobs)
    return rows[0].pictures


def forget(session: JobSession, context: JobContext, member: Device) -> Forgotten:
    pictures = delete_sums(session, context, member)
    merged = select(func.count(Round.number.distinct()), func.min(Round.number)).where(
        Round.number == Update.merged, Update.device == member.id, ~solve.IS_SOLVING, ~score.IS_SCORING
    )
    trained, first = session.execute(merged).one()
    released = select(func.max(Model.version)).where(Model.released, Model.rung == "")
    before = session.scalar(released.where(Model.version < first)) if trained else None
    return Forgotten(pictures, trained, before)
