"""Tell each device which of its sums are stored, and turn its patches into whole sums again (BF-292)."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.scheduler.ladder.sums import collected_sums
from bitfleet.aggregator.scheduler.tasks.planning import Work
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.job_state import stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, DeviceSums, Task
from bitfleet.protocol.classifier import feature_sums, sums_patch
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.sums_upload import SumsUpload, is_patch
from bitfleet.protocol.errors import Refusal, RemoteProtocolError
from bitfleet.protocol.wire.messages import Offer, StoredSums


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
        collected_sums.require_fitting(context, section, backbone)
        return section
    patch = sums_patch.read(section)
    collected_sums.require_fitting_header(context, patch.header, backbone)
    if patch.base and patch.base not in bases:
        raise RemoteProtocolError(
            f"patch of the sums {patch.base.hex()[:12]}, which are not stored", Refusal.WRONG_BASE
        )
    base = feature_sums.read(bases[patch.base])[1] if patch.base else FeatureSums.none(patch.header.inputs)
    header, sums = sums_patch.apply(base, [patch])
    feature_sums.require_possible(sums)
    return feature_sums.encode_with_header(header, sums)
