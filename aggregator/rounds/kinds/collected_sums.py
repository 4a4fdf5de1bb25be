"""Feature sums from devices and leaf aggregators: validate them, select those that count, and add them up."""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from hashlib import sha256
from typing import Final

from sqlalchemy import or_, select
from sqlalchemy.orm import Session

from aggregator import classes
from aggregator.context import FleetContext, JobContext
from aggregator.rounds.kinds.base import Part
from aggregator.settings.job import Job
from aggregator.storage.tables import Device, DeviceSums, LeafSum, Model, Task, Update
from aggregator.tasks import offer_of
from protocol.classifier import feature_sums
from protocol.classifier.feature_sums import FeatureSums
from protocol.classifier.ridge import contradicting
from protocol.errors import Malformed
from protocol.model.pooling import roots_of

FEW: Final = 50
"""Up to this many devices are all rechecked in each round. Larger fleets save time by checking only new sums."""
CONTRADICTS: Final = "its labels contradict those of the other devices"


def usable(session: Session, model: Model) -> Sequence[DeviceSums]:
    """List the feature sums for a version's backbone.

    Sums from removed devices count until they are forgotten. Sums from quarantined devices, or from devices that moved
    to another job, do not count.
    """
    trusted = select(Device.id).where(Device.job == model.job, Device.quarantined == "")
    rows = select(DeviceSums).where(
        DeviceSums.backbone == model.backbone, or_(DeviceSums.leaf != "", DeviceSums.device.in_(trusted))
    )
    return session.scalars(rows.order_by(DeviceSums.leaf, DeviceSums.device)).all()


def fingerprint(session: Session, rows: Sequence[DeviceSums | Part]) -> str:
    """Hash the inputs of a solved classifier: the feature sums and the class aliases."""
    same = [f"{at}={to}" for at, to in sorted(classes.joined(session).items())]
    return sha256(" ".join([*sorted(row.digest for row in rows), *same]).encode()).hexdigest() if rows else ""


# --- incoming sums ---


def require_fitting(context: JobContext, data: bytes, wanted: str) -> FeatureSums:
    """Decode sums, after checking them against the fleet's network, its classes and the `wanted` backbone.

    Raises:
        RemoteProtocolError: they are for another backbone, or no pictures could produce them.
    """
    header, _ = feature_sums.read_header(data)  # check first: the rest could unpack to gigabytes
    names = classes.names_of(context)
    if header.backbone.hex() != wanted:
        raise Malformed(f"sums over the features of {header.backbone.hex()[:12]}: expected those of {wanted[:12]}")
    if header.inputs != inputs_of(context.job):
        raise Malformed(f"sums over {header.inputs} features: expected those of {context.job.architecture}")
    if header.rows[-1].label >= len(names):
        raise Malformed(f"sums for class {header.rows[-1].label}: the fleet has {len(names)}")
    return feature_sums.decode(data)[1]


def inputs_of(job: Job) -> int:
    """Return the number of features that the job's classifier reads."""
    weight_shape = job.network.layers[-1].weight_shape
    assert weight_shape is not None, "the last layer is a classifier"
    return weight_shape[1]


def keep(session: Session, context: JobContext, received: Update | LeafSum, data: bytes) -> None:
    """Store accepted sums, replacing earlier ones from the same device or leaf aggregator."""
    header, _ = feature_sums.read_header(data)
    if isinstance(received, Update):  # a device sums only the classes of its offer, even if the fleet now has more
        device, leaf, names = received.device, "", offer_of(session.get_one(Task, received.task)).classes
    else:
        device, leaf, names = "", received.leaf, classes.names_of(context)
    row = DeviceSums(
        job=context.name,
        device=device,
        leaf=leaf,
        backbone=header.backbone.hex(),
        source=header.source.hex(),
        digest=received.digest,
        pictures=received.samples,
        classes=len(names),
        received_at=received.received_at,
        doubt="",
    )
    session.merge(row)


# --- the total ---


def trusted(
    context: JobContext, rows: Sequence[Part], since: float, combined: Callable[[FeatureSums], FeatureSums]
) -> tuple[FeatureSums, list[tuple[str, str]]]:
    """Add up sums, except those with contradicting labels. Return the total and the excluded (leaf, device) pairs.

    Args:
        context: their job.
        rows: at least one.
        since: sums received after this time are always checked.
        combined: adds up classes that are the same (`classes.combining`).

    Raises:
        BlobError, RemoteProtocolError: sums are missing or damaged.
    """
    digests = {(row.leaf, row.device): row.digest for row in rows}
    total = combined(_total(context, Counter(digests.values())))
    suspects = [row for row in rows if len(rows) <= FEW or row.doubt or row.received_at > since]

    def load(each: tuple[str, str]) -> FeatureSums:
        return combined(_sums(context.fleet, digests[each]))

    wrong = contradicting(
        total, len(rows), [(row.leaf, row.device) for row in suspects], load, roots_of(context.job.network)
    )
    for each in wrong:
        total -= load(each)
    return total, wrong


def note_doubts(session: Session, doubted: Collection[tuple[str, str]]) -> None:
    """Mark the sums that were excluded, and clear the mark on all others."""
    for row in session.scalars(
        select(DeviceSums).where(or_(DeviceSums.doubt != "", DeviceSums.device.in_([device for _, device in doubted])))
    ):
        row.doubt = CONTRADICTS if (row.leaf, row.device) in doubted else ""


def _total(context: JobContext, digests: Counter[str]) -> FeatureSums:
    """Add up these sums, incrementally from the previous total if possible. The result is exact either way."""
    before, total = context.feature_total
    gone, added = before - digests, digests - before
    if (
        total is None
        or 2 * (gone + added).total() > digests.total()
        or not all(map(context.fleet.blobs.__contains__, gone))
    ):
        gone, added, total = Counter[str](), digests, None
    for digest in added.elements():
        total = _sums(context.fleet, digest) if total is None else total + _sums(context.fleet, digest)
    assert total is not None, "a round is merged with some sums"
    for digest in gone.elements():
        total -= _sums(context.fleet, digest)
    context.feature_total = digests, total
    return total


def _sums(fleet: FleetContext, digest: str) -> FeatureSums:
    return feature_sums.read(fleet.blobs.get(digest))[1]
