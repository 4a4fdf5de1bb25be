"""Compute a device's own file on demand, from the sums that it has sent (BF-281). Nothing is stored for it."""

from collections.abc import Iterable
from dataclasses import replace
from enum import Enum

from bitfleet.aggregator.models import versions
from bitfleet.aggregator.models.export_set import File, Handout
from bitfleet.aggregator.storage.blobs import BlobError, BlobReader
from bitfleet.aggregator.storage.job_state import stored_sums
from bitfleet.aggregator.storage.store import JobSession, StoreReader
from bitfleet.aggregator.storage.tables import Device, DeviceSums, Model
from bitfleet.common.spelling import spell
from bitfleet.protocol.classifier import feature_sums, held_out, site, site_file, unknown
from bitfleet.protocol.classifier.metadata import facts_in
from bitfleet.protocol.errors import ProtocolError


class Obstacle(Enum):
    """Why the aggregator cannot compute a device's classifier."""

    GUESSES = "it has also learned from unlabelled pictures, which stay on the device"
    NO_SUMS = "the aggregator has no sums of this device alone, as with secure aggregation"
    OTHER_PRECISION = "its sums are of another precision"
    CHANGED = "its pictures have changed since it last sent their sums"


def with_own_files(
    store: StoreReader, blobs: BlobReader, common: Handout, names: Iterable[str]
) -> tuple[Handout, list[str]]:
    """Give these devices their own files. Also returns a warning for each that has to write its file itself."""
    own = dict[str, File]()
    warnings = []
    for name in dict.fromkeys(names):
        precision = common.precisions[name]
        if precision not in common.files:
            continue
        with store.reading() as session:
            row = versions.released(session).get(precision) or versions.current(session)
            found = _file_of(session, blobs, session.get_one(Device, name), row, common.files[precision].model)
        if isinstance(found, Obstacle):
            warnings.append(
                f"{name} gets the fleet's common file, not the model that it runs: {found.value}."
                f" On the device, '{spell('save-model FILE')}' writes its own"
            )
        elif found is not None:
            own[name] = File(found, kept=False)
    return replace(common, own=own), warnings


def _file_of(
    session: JobSession, blobs: BlobReader, device: Device, row: Model, common: bytes
) -> bytes | Obstacle | None:
    """Return None if the device runs the common file as it is."""
    info = device.info_or_blank
    if site.HAS_GUESSES in info.codecs:
        return Obstacle.GUESSES
    if not (row.held_out and site.CAPABILITY in info.codecs and info.samples):
        return None
    sent = _sums_of(session, device, row)
    try:
        return sent if isinstance(sent, Obstacle) else _adapted(blobs, device, row, sent, common)
    except (BlobError, ProtocolError):
        return Obstacle.NO_SUMS


def _sums_of(session: JobSession, device: Device, row: Model) -> DeviceSums | Obstacle:
    if device.precision != row.rung:
        return Obstacle.OTHER_PRECISION
    sent = next((each for each in stored_sums.of_sender(session, device.id) if each.backbone == row.backbone), None)
    if sent is None or not sent.labels:  # masked sums have no labels
        return Obstacle.NO_SUMS
    return sent if sent.source == device.info_or_blank.source else Obstacle.CHANGED


def _adapted(blobs: BlobReader, device: Device, row: Model, sent: DeviceSums, common: bytes) -> bytes | None:
    """Do what the device does in `edge.inference.classifier.own_classifier`."""
    _, sums = feature_sums.read(blobs.get(sent.digest))
    if not site.has_other_sites(sums.count, row.pictures):
        return None
    facts = facts_in(common)
    adapter = site.Adapter.for_file(facts, held_out.decode(blobs.get(row.held_out)))
    info = device.info_or_blank
    layer_KJ = adapter.fleet.whole() if sent.doubt or site.KEEPS_COMMON in info.codecs else adapter.adapted(sums)
    labels_K, stored_KJ = site_file.changed_outputs(adapter.fleet, layer_KJ, facts)
    rule = unknown.for_sums(facts, sums)
    if not (len(labels_K) or rule):
        return None
    answers = [(each.label, each.answer, each.pictures) for each in info.answers if info.rated == row.held_out]
    added = {**rule, site_file.LEARNED_FROM: site_file.Source.LABELS.value}
    return site_file.with_classifier(common, labels_K, stored_KJ, added | site_file.owner_facts(device.id, answers))
