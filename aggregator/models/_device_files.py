"""Compute a device's own file on demand, from the sums that it has sent (BF-281). Nothing is stored for it."""

from collections.abc import Iterable
from dataclasses import replace
from enum import Enum

from aggregator.models import versions
from aggregator.models.handout import File, Handout
from aggregator.storage.blobs import BlobError, BlobReader
from aggregator.storage.job_state import stored_sums
from aggregator.storage.store import JobSession, StoreReader
from aggregator.storage.tables import Device, DeviceSums, Model
from protocol.classifier import _site, _site_file, _unknown, feature_sums, held_out
from protocol.classifier._metadata import facts_in
from protocol.cli.spelling import spell
from protocol.errors import ProtocolError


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
    if _site.HAS_GUESSES in info.codecs:
        return Obstacle.GUESSES
    if not (row.held_out and _site.CAPABILITY in info.codecs and info.samples):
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
    """Do what the device does in `edge.classifier._own_classifier`."""
    _, sums = feature_sums.read(blobs.get(sent.digest))
    if not _site.has_other_sites(sums.count, row.pictures):
        return None
    facts = facts_in(common)
    adapter = _site.Adapter.for_file(facts, held_out.decode(blobs.get(row.held_out)))
    info = device.info_or_blank
    layer_KJ = adapter.fleet.whole() if sent.doubt or _site.KEEPS_COMMON in info.codecs else adapter.adapted(sums)
    labels_K, stored_KJ = _site_file.changed_outputs(adapter.fleet, layer_KJ, facts)
    rule = _unknown.for_sums(facts, sums)
    if not (len(labels_K) or rule):
        return None
    answers = [(each.label, each.answer, each.pictures) for each in info.answers if info.rated == row.held_out]
    added = {**rule, _site_file.LEARNED_FROM: _site_file.Source.LABELS.value}
    return _site_file.with_classifier(common, labels_K, stored_KJ, added | _site_file.owner_facts(device.id, answers))
