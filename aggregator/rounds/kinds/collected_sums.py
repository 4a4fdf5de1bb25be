"""Feature sums from devices and leaf aggregators: validate them, store them, and select those that count."""

from collections.abc import Sequence
from hashlib import sha256

from sqlalchemy import Row, or_, select, update
from sqlalchemy.orm import Session

from aggregator import classes
from aggregator.context import JobContext
from aggregator.rounds.kinds.base import Part
from aggregator.settings.job import Job
from aggregator.storage.tables import Device, DeviceSums, LeafSum, Model, Task, Update
from aggregator.tasks import offer_of
from protocol.classifier import feature_sums
from protocol.classifier.feature_sums import FeatureSums
from protocol.errors import Malformed
from protocol.wire.messages import NO_PICTURES

Stored = Row[str, str, str, str, int, int, float, str, float]
"""The columns of `DeviceSums` that `usable` reads. Loading 10,000 as objects would take ten times as long."""


def usable(session: Session, model: Model) -> Sequence[Stored]:
    """List the feature sums for a version's backbone.

    Sums from removed devices count until they are forgotten. Sums from quarantined devices, or from devices that moved
    to another job, do not count, and neither do damaged ones.
    """
    sums, trusted = DeviceSums, select(Device.id).where(Device.job == model.job, Device.quarantined == "")
    rows = select(
        sums.device,
        sums.leaf,
        sums.source,
        sums.digest,
        sums.pictures,
        sums.classes,
        sums.received_at,
        sums.doubt,
        sums.checked_at,
    )
    counts = (sums.backbone == model.backbone) & ~sums.is_damaged & or_(sums.leaf != "", sums.device.in_(trusted))
    return session.execute(rows.where(counts).order_by(sums.leaf, sums.device)).all()


def fingerprint(session: Session, rows: Sequence[Stored | Part]) -> str:
    """Hash the inputs of a solved classifier: the feature sums, the class aliases and the removed classes."""
    same = [f"{at}={to}" for at, to in sorted(classes.joined(session).items())]
    same += [f"-{at}" for at in classes.ignored(session)]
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
    if device and session.get_one(Device, device).info_or_blank.source == NO_PICTURES.hex():
        return  # they were deleted while the sums were on their way
    is_outdated = not {each.label for each in header.rows}.isdisjoint(classes.ignored(session))
    row = DeviceSums(
        job=context.name,
        device=device,
        leaf=leaf,
        backbone=header.backbone.hex(),
        source="" if is_outdated else header.source.hex(),
        digest=received.digest,
        pictures=received.samples,
        classes=len(names),
        received_at=received.received_at,
        doubt="",
        checked_at=0.0,
        is_damaged=False,
    )
    own = update(DeviceSums).where(DeviceSums.device == device, DeviceSums.leaf == leaf, DeviceSums.doubt != "")
    session.execute(own.where(DeviceSums.source != row.source).values(doubt="", checked_at=0.0))  # of other backbones
    session.merge(row)
