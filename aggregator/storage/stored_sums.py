"""A job's feature sums: the newest of each device and leaf, for each backbone."""

from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import Final

from sqlalchemy import (
    ColumnElement,
    Row,
    Select,
    bindparam,
    case,
    delete,
    exists,
    false,
    func,
    or_,
    select,
    tuple_,
    update,
)
from sqlalchemy.orm import aliased

from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.queries import OWN_JOB, as_dict, as_list, as_rows, as_set, once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_devices import IS_MEMBER, capable_members, has_capability
from bitfleet.aggregator.storage.stored_rounds import IS_ROUND_OF_UPDATE
from bitfleet.aggregator.storage.tables import IS_OUTLIER, MASKED, Device, DeviceSums, Round, Update
from bitfleet.protocol.wire.messages import Status

Labels = dict[str, int]
"""As `DeviceSums.labels`."""
Stored = Row[str, str, str, str, int, int, float, str, float, str, int, Labels | None]
"""The columns of `DeviceSums` that `usable_sums` reads. Loading 10,000 as objects would take ten times as long."""
_IS_ITS_DEVICE: Final = Device.id == DeviceSums.device
_NONE_ACCEPTED: Final[Mapping[str, object]] = {
    "accepted_digest": "",
    "accepted_plain_digest": "",
    "accepted_turns": "",
    "accepted_labels": {},
}
_OTHER: Final = aliased(DeviceSums)
_IS_SAME_SENDER: Final = (
    (_OTHER.job == DeviceSums.job) & (_OTHER.device == DeviceSums.device) & (_OTHER.leaf == DeviceSums.leaf)
)


@lru_cache(maxsize=64)
def _is_usable(backbone: str, *, of_few: bool = False) -> ColumnElement[bool]:
    """Sums of removed devices count until they are forgotten, but not if they are in quarantine or in another job."""
    sender = aliased(Device)
    if of_few:
        is_sender = (sender.id == DeviceSums.device) & (sender.job == DeviceSums.job)
        is_trusted: ColumnElement[bool] = exists().where(is_sender, sender.quarantined == "")
    else:  # reads an index once, instead of each sender's long row
        trusted = select(sender.job, sender.id).where(sender.quarantined == "")
        is_trusted = tuple_(DeviceSums.job, DeviceSums.device).in_(trusted)
    return (DeviceSums.backbone == backbone) & ~DeviceSums.is_damaged & ((DeviceSums.leaf != "") | is_trusted)


def _is_learned(backbone: str, *, of_few: bool = False) -> ColumnElement[bool]:
    """Usable sums are learned unless their labels are distrusted."""
    return _is_usable(backbone, of_few=of_few) & (DeviceSums.doubt == "")


@as_rows
def usable_sums(backbone: str) -> Select[str, str, str, str, int, int, float, str, float, str, int, Labels | None]:
    sums = DeviceSums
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
        sums.turns,
        sums.turned,
        case((sums.turned > 0, sums.labels)).label("labels"),  # only for their flips
    )
    return rows.where(_is_usable(backbone)).order_by(sums.leaf, sums.device)


@as_list
def usable_digests(backbone: str) -> Select[str]:
    return select(DeviceSums.digest).where(_is_usable(backbone))


def count_sums(session: JobSession, backbone: str) -> int:
    """Count damaged and distrusted sums too, but not those of other jobs' devices."""
    moved = select(Device.id).where(Device.job != session.job)
    stored = select(func.count()).where(DeviceSums.backbone == backbone, DeviceSums.device.not_in(moved))
    return session.scalar(stored) or 0


@once_per_reading
def has_learned(session: JobSession, backbone: str) -> bool:
    return session.scalar(select(DeviceSums.device).where(_is_learned(backbone, of_few=True)).limit(1)) is not None


@as_rows
def learned_labels(backbone: str) -> Select[str, Labels]:
    """Return the device and the labels of each of the learned sums. A leaf's have no device.

    Those of a sender that is held back are of its accepted sums, if it has any.
    """
    is_learned = DeviceSums.doubt == ""
    labels = case((is_learned, DeviceSums.labels), else_=DeviceSums.accepted_labels).label("labels")
    return select(DeviceSums.device, labels).where(
        _is_usable(backbone), is_learned | (DeviceSums.accepted_digest != "")
    )


@as_dict
def learned_from_absent(backbone: str, seen_before: float) -> Select[str, Labels]:
    """Like `learned_labels`, for the devices that are revoked, or have been offline since that time."""
    is_away = (Device.status == Status.OFFLINE.value) & (Device.seen_at < seen_before)
    names = select(Device.id).where(Device.revoked | is_away)
    return select(DeviceSums.device, DeviceSums.labels).where(DeviceSums.device.in_(names), _is_learned(backbone))


def learned_members(session: JobSession, backbone: str, capability: str) -> set[str]:
    """The rungs share the slow half of this question."""
    learned = _learned_senders(session, backbone)
    return learned and learned & capable_members(session, capability)


@as_set
def _learned_senders(backbone: str) -> Select[str]:
    return select(DeviceSums.device).where(_is_learned(backbone))


@as_list
def learned_sums(backbone: str, capability: str) -> Select[DeviceSums]:
    """Load the sums of `learned_members`."""
    rows = select(DeviceSums).join(Device, _IS_ITS_DEVICE)
    return rows.where(_is_learned(backbone), IS_MEMBER, has_capability(capability))


@as_list
def flipped_sums(backbone: str) -> Select[DeviceSums]:
    """Load the usable sums that have flipped copies."""
    return select(DeviceSums).where(DeviceSums.turned > 0, _is_usable(backbone))


@as_list
def with_plain_sums() -> Select[DeviceSums]:
    """Load the sums of all backbones that could do without their flipped copies."""
    return select(DeviceSums).where(DeviceSums.plain_digest != "")


@as_set
def summed_devices(backbone: str) -> Select[str]:
    return select(DeviceSums.device).where(DeviceSums.backbone == backbone)


@as_set
def distrusted_devices() -> Select[str]:
    return select(DeviceSums.device).where(IS_OUTLIER, DeviceSums.leaf == "")


@as_list
def held_back_sums() -> Select[DeviceSums]:
    return select(DeviceSums).where(IS_OUTLIER)


@as_list
def of_leaves() -> Select[DeviceSums]:
    return select(DeviceSums).where(DeviceSums.job == OWN_JOB, DeviceSums.device == "")


def of_sender(session: JobSession, device: str, leaf: str = "") -> Sequence[DeviceSums]:
    """Load the sums of a device or a leaf for all backbones, newest first."""
    rows = select(DeviceSums).where(DeviceSums.of_job(session), DeviceSums.device == device, DeviceSums.leaf == leaf)
    return session.scalars(rows.order_by(DeviceSums.received_at.desc())).all()


def of_devices(session: JobSession, backbone: str, names: Collection[str]) -> dict[str, DeviceSums]:
    rows = select(DeviceSums).where(DeviceSums.of_job(session), DeviceSums.device.in_(names))
    return {row.device: row for row in session.scalars(rows.where(DeviceSums.backbone == backbone))}


def rejected_since_stored(session: JobSession, backbone: str, names: Collection[str]) -> set[str]:
    """Name those of the devices whose newest sums for a backbone were rejected."""
    sums = DeviceSums
    is_stored = (sums.job == Device.job) & _IS_ITS_DEVICE & (sums.backbone == backbone)
    is_since = (Update.device == Device.id) & (Update.received_at >= func.coalesce(sums.received_at, 0))
    rejections = select(Update.task).join(Round, IS_ROUND_OF_UPDATE).where(is_since, ~Update.accepted)
    is_rejected = rejections.where(columns.ROUND_BACKBONE == backbone).exists()
    return set(session.scalars(select(Device.id).outerjoin(sums, is_stored).where(Device.id.in_(names), is_rejected)))


@as_list
def all_sums() -> Select[DeviceSums]:
    return select(DeviceSums)


# --- compared with the devices' pictures, and with another backbone ---


@as_rows
def possibly_outdated(backbone: str, classes: int) -> Select[str, bool, int, str]:
    """List the members with pictures that have no intact sums over all of them, in this many classes.

    Each comes with whether its sums are of its present pictures, and their number of classes.
    If they are, it also has its own classes as JSON.
    """
    sums = DeviceSums
    own = _IS_ITS_DEVICE & (sums.job == Device.job) & (sums.backbone == backbone) & ~sums.is_damaged
    is_current = func.coalesce(sums.source == columns.SOURCE, false())
    rows = select(Device.id, is_current.label("is_current"), sums.classes).outerjoin(sums, own)
    found = rows.where(IS_MEMBER, ~is_current | (sums.classes < classes), columns.HAS_SAMPLES).subquery()
    own_classes = select(columns.CLASSES).where(Device.id == found.c.id).scalar_subquery()  # the rest is indexed
    return select(found.c.id, found.c.is_current, found.c.classes, case((found.c.is_current, own_classes), else_="[]"))


@as_dict
def present_labels_arrived_at(backbone: str | None = None) -> Select[str, float]:
    """Return when each device has first sent sums of its present pictures, for one backbone or for any."""
    is_current = _IS_ITS_DEVICE & (DeviceSums.source == columns.SOURCE)
    rows = select(DeviceSums.device, func.min(DeviceSums.received_at)).join(Device, is_current)
    if backbone is not None:
        rows = rows.where(DeviceSums.backbone == backbone)
    return rows.group_by(DeviceSums.device)


@as_rows
def possibly_behind(backbone: str, top: str) -> Select[str, str, Labels, Labels, bool]:
    """List the senders from which the `top` backbone may have learned more than another.

    Each row has the `device`, the `leaf`, the learned `labels`, those `summed` for the other backbone or None, and
    whether the latter are of earlier pictures (`is_older`).
    """
    is_stored = _IS_SAME_SENDER & (_OTHER.backbone == backbone) & ~_OTHER.is_damaged
    newest_source = select(columns.SOURCE).where(Device.id == _OTHER.device).scalar_subquery()
    is_older = (_OTHER.source != DeviceSums.source) & (_OTHER.source != newest_source)
    may_lack = or_(_OTHER.source.is_(None), DeviceSums.leaf != "", _OTHER.classes < DeviceSums.classes, is_older)
    of_other = _OTHER.labels.label("summed"), is_older.label("is_older")
    rows = select(DeviceSums.device, DeviceSums.leaf, DeviceSums.labels, *of_other).outerjoin(_OTHER, is_stored)
    return rows.where(_is_learned(top), may_lack)


@as_rows
def differing_pairs(one: str, other: str) -> Select[DeviceSums, DeviceSums]:
    """Load each sender's sums for two backbones, unless they are known to be of the same pictures."""
    pairs = select(DeviceSums, _OTHER).join(_OTHER, _IS_SAME_SENDER & (_OTHER.backbone == other))
    may_differ = (DeviceSums.source != _OTHER.source) | (DeviceSums.leaf != "")
    return pairs.where(DeviceSums.backbone == one, may_differ)


# --- changes ---


def delete_of_sender(session: JobSession, device: str, leaf: str = "") -> None:
    session.execute(delete(DeviceSums).where(DeviceSums.device == device, DeviceSums.leaf == leaf))


def invalidate_for_masks(session: JobSession) -> None:
    """Delete all unmasked sums, and mark the masked ones as damaged."""
    session.execute(delete(DeviceSums).where(~DeviceSums.digest.startswith(MASKED)))
    session.execute(update(DeviceSums).values(is_damaged=True))


def note_doubts(session: JobSession, backbone: str, doubts: Mapping[tuple[str, str, str], str], now: float) -> None:
    """Store verdicts, which are given by device, leaf and digest. Sums that were replaced meanwhile get none."""
    changes = {sent: {"doubt": doubt, "checked_at": now} for sent, doubt in doubts.items()}
    _change_unless_replaced(session, backbone, changes)


def drop_accepted(session: JobSession, backbone: str, newest: Collection[tuple[str, str, str]]) -> None:
    """Drop the accepted sums behind these, which are given as in `note_doubts`."""
    _change_unless_replaced(session, backbone, dict.fromkeys(newest, _NONE_ACCEPTED))


def drop_damaged_accepted(session: JobSession, damaged: Collection[str]) -> None:
    is_damaged = DeviceSums.accepted_digest.in_(damaged) | DeviceSums.accepted_plain_digest.in_(damaged)
    session.execute(update(DeviceSums).where(is_damaged).values(**_NONE_ACCEPTED))


def _change_unless_replaced(
    session: JobSession, backbone: str, changes: Mapping[tuple[str, str, str], Mapping[str, object]]
) -> None:
    sums = DeviceSums.__table__.c
    is_same = (sums.device == bindparam("of")) & (sums.leaf == bindparam("at")) & (sums.digest == bindparam("file"))
    change = update(DeviceSums.__table__).where(sums.job == session.job, sums.backbone == backbone, is_same)  # type: ignore[arg-type]
    rows = [{"of": device, "at": leaf, "file": digest, **values} for (device, leaf, digest), values in changes.items()]
    if rows:
        session.connection().execute(change, rows)
