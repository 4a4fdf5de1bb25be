"""Feature sums from devices and leaf aggregators: check them, store them, and select those that count."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from hashlib import sha256
from typing import Any, Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.models.backbone import feature_shape
from bitfleet.aggregator.models.classes import hides_classes
from bitfleet.aggregator.models.classes.growing import GrowingList
from bitfleet.aggregator.models.classes.lists import own_names
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.judging import Freshness, Inputs, Present, assess
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.tasks import Work, offer_of
from bitfleet.aggregator.storage import entries, stored_sums
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.entries import ACCEPTED_LABELS
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, DeviceSums, LeafSum, Model, Task, Update
from bitfleet.protocol.classifier import feature_sums, sums_patch
from bitfleet.protocol.classifier.feature_sums import FeatureSums, SumsHeader
from bitfleet.protocol.classifier.sums_patch import SumsUpload, is_patch
from bitfleet.protocol.errors import Malformed, Refusal, RemoteProtocolError
from bitfleet.protocol.wire.messages import NO_PICTURES, Offer, StoredSums


def fingerprint(session: JobSession, digests: Iterable[str]) -> str:
    """Hash the inputs of a solved classifier: the feature sums, the thresholds, and all changes to classes."""
    parts = sorted(digests)
    if not parts:
        return ""
    parts += [f"{at}={to}" for at, to in sorted(classes.joined(session).items())]
    parts += [f"-{at}" for at in classes.ignored(session)]
    if known := classes.known(session):
        parts += [f"{at}:{title!r}" for at, title in known.classes.items() if title != known.names[at]]
    if at := entries.SUMS_DELETED_AT.get(session):  # a lower rung may have learned from them through its teacher
        parts.append(f"deleted {at!r}")
    if accepted := ACCEPTED_LABELS.get(session):
        parts.append(f"accepted {accepted.count}")
    if thresholds := entries.THRESHOLDS.get(session):
        parts.append(f"thresholds {thresholds!r}")
    return sha256(" ".join(parts).encode()).hexdigest()


@once_per_reading
def _present_fingerprint(session: JobSession, backbone: str) -> str:
    """Return the `fingerprint` of a classifier that would be solved now."""
    return fingerprint(session, stored_sums.usable_digests(session, backbone))


def coverage_of(session: JobSession, sums: FeatureSums) -> dict[str, int]:
    """Count the pictures of a total by class name."""
    return naming(session)({str(each): sums.of_label(each) for each in sums.labels})


def naming(session: JobSession) -> Callable[[Mapping[str, int]], dict[str, int]]:
    """Return a function that turns `DeviceSums.labels` into pictures by class name, without removed classes."""
    known = classes.known(session)
    titles = known.classes if known else {}
    same = classes.joined(session)

    @cache
    def title_of(label: str) -> str | None:
        return titles.get(same.get(int(label), int(label)))

    def by_name(labels: Mapping[str, int]) -> dict[str, int]:
        found = dict[str, int]()
        for label, pictures in labels.items():
            if title := title_of(label):
                found[title] = found.get(title, 0) + pictures
        return found

    return by_name


def labels_in(header: SumsHeader) -> dict[str, int]:
    return {str(label): count for label, count in feature_sums.by_label(header.rows).items()}


# --- incoming sums ---


def require_fitting(context: JobContext, data: bytes, wanted: str) -> FeatureSums:
    """Decode sums, after checking them against the fleet's network, its classes and the `wanted` backbone.

    Raises:
        RemoteProtocolError: they are for another backbone, or no pictures could produce them.
    """
    require_fitting_header(context, feature_sums.read_header(data)[0], wanted)
    return feature_sums.decode(data)[1]


def require_fitting_header(context: JobContext, header: SumsHeader, wanted: str) -> None:
    """Call this before unpacking what follows the header, which could take gigabytes."""
    names = classes.names_of(context)
    if header.backbone.hex() != wanted:
        raise Malformed(f"sums over the features of {header.backbone.hex()[:12]}: expected those of {wanted[:12]}")
    if header.inputs != feature_shape(context.network_of(wanted)).inputs:
        raise Malformed(f"sums over {header.inputs} features: expected those of {context.network_of(wanted).spec}")
    if header.rows and header.rows[-1].label >= len(names):
        raise Malformed(f"sums for class {header.rows[-1].label}: the fleet has {len(names)}")


def check_plain(context: JobContext, data: bytes) -> None:
    """Raise RemoteProtocolError if sums without copies follow these sums, and are not of the same pictures."""
    if plain := feature_sums.plain_in(data):
        header, _ = feature_sums.read_header(data)
        own, _ = feature_sums.read_header(plain)
        same = SumsHeader(header.backbone, header.source, header.inputs, header.rows)
        if replace(own, scale_tenths=0, digest=b"") != same:
            raise Malformed("sums without flipped copies: expected the same pictures, and nothing else")
        require_fitting_header(context, own, header.backbone.hex())


def has_no_labels(session: JobSession, device: Device) -> bool:
    """Whether a device can read its pictures, and none has a class that the fleet learns or is about to add."""
    own = own_names(device)
    if not own:
        return device.info_or_blank.source == NO_PICTURES.hex()
    known = classes.known(session)
    return isinstance(known, GrowingList) and not known.with_names(own).has_place(device)


def keep(session: JobSession, context: JobContext, received: Update | LeafSum, data: bytes) -> None:
    """Store accepted sums, replacing earlier ones from the same device or leaf aggregator."""
    header, _ = feature_sums.read_header(data)
    offer = offer_of(session.get_one(Task, received.task)) if isinstance(received, Update) else None
    device = received.device if isinstance(received, Update) else ""
    leaf = received.leaf if isinstance(received, LeafSum) else ""
    names = offer.classes if offer else classes.names_of(context)  # the fleet may have more classes by now
    if device and has_no_labels(session, session.get_one(Device, device)):
        return  # they were deleted while the sums were on their way
    is_outdated = not {each.label for each in header.rows}.isdisjoint(classes.ignored(session))
    is_outdated |= hides_classes(session, names)
    upload = SumsUpload.split(data)
    row = DeviceSums(
        job=context.name,
        device=device,
        leaf=leaf,
        backbone=header.backbone.hex(),
        source="" if is_outdated else header.source.hex(),
        digest=context.fleet.blobs.put(replace(upload, plain=b"").to_bytes() if upload.plain else data),
        pictures=received.samples,
        classes=len(names),
        received_at=received.received_at,
        doubt="",
        checked_at=0.0,
        is_damaged=False,
        labels=labels_in(header),
        turns=offer.turns.hex() if offer else "",
        turned=header.turned,
        unturned=header.unturned,
        has_probe=offer is not None and offer.probes and not header.unturned,
        plain_digest="",
        flipped_base=header.digest.hex() if header.turned else "",
        plain_base="" if header.turned else header.digest.hex(),
        model_labelled_base=_base_digest(upload.model_labelled),
    )
    old = session.get(DeviceSums, (device, leaf, row.backbone))
    if old is not None and old.checked_at and not (old.doubt or old.is_damaged):
        _keep_accepted(old, row)  # otherwise, merging the row leaves the earlier ones in place
    if row.turned:
        _keep_plain(context, old, row, upload.plain)
    others = [other for other in stored_sums.of_sender(session, device, leaf) if other.backbone != row.backbone]
    for other in others:
        if other.doubt and other.source != row.source:
            other.doubt = ""
            other.checked_at = 0.0
    session.merge(row)
    _delete_overtaken(session, row, others)


def _keep_accepted(learned: DeviceSums, new: DeviceSums) -> None:
    """Keep the sums that were learned until the new ones have passed their check (`label_check`)."""
    new.accepted_digest = learned.digest
    new.accepted_plain_digest = learned.plain_digest
    new.accepted_turns = learned.turns if learned.turned else ""
    new.accepted_labels = learned.labels


def _keep_plain(context: JobContext, old: DeviceSums | None, new: DeviceSums, plain: bytes) -> None:
    """Add the same sums without copies: those that came with them, or else the earlier ones."""
    if plain:
        new.plain_digest = context.fleet.blobs.put(plain)
        new.plain_base = _base_digest(plain)
    elif old and new.source and (old.source, old.labels) == (new.source, new.labels) and _plain_digest(old):
        new.plain_digest = _plain_digest(old)
        new.plain_base = old.plain_base


def _base_digest(encoded: bytes) -> str:
    return feature_sums.read_header(encoded)[0].digest.hex() if encoded else ""


def _plain_digest(row: DeviceSums) -> str:
    if row.turned:
        return row.plain_digest
    return "" if row.is_damaged else row.digest


def plain_source(session: JobSession, device: str, backbone: str) -> bytes:
    """Return `Offer.plain_source`: the pictures of which a device need not send plain sums again, or zeros."""
    row = session.get(DeviceSums, (device, "", backbone))
    if row is None or not (row.source and _plain_digest(row)):
        return bytes(32)
    has_all_classes = row.pictures == session.get_one(Device, device).info.samples
    return bytes.fromhex(row.source) if has_all_classes else bytes(32)


def drop_copies(row: DeviceSums) -> None:
    """Replace sums with their plain ones."""
    row.digest = row.plain_digest
    row.plain_digest = row.turns = row.flipped_base = row.model_labelled_base = ""
    row.turned = row.unturned = 0
    row.has_probe = row.is_damaged = False


def _delete_overtaken(session: JobSession, new: DeviceSums, others: Sequence[DeviceSums]) -> None:
    """Delete the sender's sums for other backbones if they have pictures that it has deleted or relabelled since.

    Those of a model in use stay until they are replaced, or the model would lose the sender's other pictures too.
    """
    shrunk = [row for row in others if _has_more(row, new)]
    if not shrunk:
        return
    released = versions.released(session)
    if new.leaf:  # a total for another backbone may be smaller because devices are away
        is_newest = new.backbone == released[TOP_RUNG].backbone
    else:
        is_newest = new.source == session.get_one(Device, new.device).info_or_blank.source
    in_use = {row.backbone for row in released.values() if ladder.is_in_use(session, row)}
    for row in shrunk:
        if is_newest and row.backbone not in in_use:
            session.delete(row)


def delete_overtaken(session: JobSession, resting: Model, top: Model) -> None:
    """Like `_delete_overtaken`, for all sums of a rung that has just gone out of use."""
    for old, new in stored_sums.differing_pairs(session, resting.backbone, top.backbone):
        if _has_more(old, new):
            session.delete(old)


def _has_more(old: DeviceSums, new: DeviceSums) -> bool:
    """Whether the newer sums are not simply the older ones with pictures added."""
    if old.device and old.source == new.source:
        return False
    is_replaced = bool(old.device) and old.pictures >= new.pictures
    return is_replaced or bool(Counter(old.labels) - Counter(new.labels))


# --- patches: tell each device which of its sums are stored, and make whole sums again (BF-292) ---


def with_stored_sums(session: JobSession, backbone: str, work: Mapping[Device, Work]) -> dict[Device, Work]:
    """Add `stored_sums` to the offers of devices that make patches. After a rejection, they ask for whole sums."""
    able = [device for device in work if sums_patch.CAPABILITY in device.info.codecs]
    found = dict(work)
    if not able:
        return found
    names = [device.id for device in able]
    rows = stored_sums.of_devices(session, backbone, names)
    rejected = stored_sums.rejected_since_stored(session, backbone, names)
    for device in able:
        stored = replace(_bases_in(rows.get(device.id)), needs_whole=device.id in rejected)
        found[device] = replace(work[device], fields={**work[device].fields, "stored_sums": (stored,)})
    return found


def _bases_in(row: DeviceSums | None) -> StoredSums:
    if row is None or row.is_damaged:
        return StoredSums()
    return StoredSums(
        flipped=bytes.fromhex(row.flipped_base),
        plain=bytes.fromhex(row.plain_base),
        model_labelled=bytes.fromhex(row.model_labelled_base),
    )


def whole_upload(context: JobContext, offer: Offer, data: bytes) -> bytes:
    """Return the upload that a device would have sent without patches.

    Raises:
        RemoteProtocolError: a patch fails, or any of the sums are impossible or do not fit the fleet.
    """
    upload = SumsUpload.split(data)
    has_patches = any(map(is_patch, upload.sums))
    bases = _read_bases(context, offer) if has_patches else {}
    backbone = offer.backbone.hex()
    labelled, plain, model_labelled = (each and _whole(context, backbone, bases, each) for each in upload.sums)
    return SumsUpload(labelled, plain, upload.probe, model_labelled).to_bytes() if has_patches else data


def _read_bases(context: JobContext, offer: Offer) -> dict[bytes, bytes]:
    """Return a device's own encoded sums, by the digest in their header."""
    with context.store.reading() as session:
        row = session.get(DeviceSums, (session.get_one(Task, offer.task).device, "", offer.backbone.hex()))
    if row is None:
        return {}
    sections = list[bytes]()
    for digest in filter(None, (row.digest, row.plain_digest)):
        with suppress(BlobError):  # `aggregator.health.maintenance.repair` asks for them again
            sections += SumsUpload.split(context.fleet.blobs.get(digest)).sums
    return {feature_sums.read_header(section)[0].digest: section for section in sections if section}


def _whole(context: JobContext, backbone: str, bases: Mapping[bytes, bytes], section: bytes) -> bytes:
    if not is_patch(section):
        require_fitting(context, section, backbone)
        return section
    patch = sums_patch.read(section)
    require_fitting_header(context, patch.header, backbone)
    if patch.base and patch.base not in bases:
        raise RemoteProtocolError(
            f"patch of the sums {patch.base.hex()[:12]}, which are not stored", Refusal.WRONG_BASE
        )
    base = feature_sums.read(bases[patch.base])[1] if patch.base else FeatureSums.none(patch.header.inputs)
    header, sums = sums_patch.apply(base, [patch])
    feature_sums.require_possible(sums)
    return feature_sums.encode_with_header(header, sums)


# --- what a classifier is solved from, and what is stored now; `status` adds what the devices have ---

NO_SUMS: Final = "none"
"""The fingerprint of no sums."""


def inputs_record(names: Mapping[int, str], labels: Collection[int], flips: bytes) -> dict[str, Any]:
    """Return `Model.inputs` for a classifier of these labels."""
    return {"names": {str(label): name for label, name in names.items() if label in labels}, "flips": flips.hex()}


def recorded_inputs(row: Model) -> Inputs:
    if not row.held_out:
        return Inputs(row.backbone, NO_SUMS, {})
    if not row.inputs:
        return Inputs(row.backbone, row.sums or None)
    names = {int(label): name for label, name in row.inputs["names"].items()}
    return Inputs(row.backbone, row.sums, names, bytes.fromhex(row.inputs["flips"]))


def class_names(session: JobSession) -> Mapping[int, str]:
    known = classes.known(session)
    return known.classes if known else {}


def stored_present(session: JobSession, row: Model) -> Present:
    return Present(
        backbone="" if ladder.is_withdrawn(session, row) else row.backbone,
        sums=_present_fingerprint(session, row.backbone) or NO_SUMS,
        names=class_names(session),
    )


def assess_stored(session: JobSession, row: Model) -> Freshness:
    """Compare a version with the stored sums and names alone."""
    return assess(recorded_inputs(row), stored_present(session, row))
