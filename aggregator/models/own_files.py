"""A device's own file, computed on demand from the sums that it has sent (BF-281). Nothing is stored.

Only the latest sums are kept. So the file of a pinned device, or of an earlier time, is written only if it comes out
with the SHA-256 that the device has reported.
"""

from collections.abc import Iterable
from dataclasses import replace
from enum import Enum
from hashlib import sha256

from bitfleet.aggregator.models.export_set import ExportSet, ExportSetError, File
from bitfleet.aggregator.storage import stored_installations, stored_sums
from bitfleet.aggregator.storage.blobs import BlobError, BlobReader
from bitfleet.aggregator.storage.store import JobSession, StoreReader
from bitfleet.aggregator.storage.tables import MAIN, Device, DeviceSums, Installation, Model
from bitfleet.common.spelling import spell
from bitfleet.protocol.classifier import confidence, feature_sums, held_out, site
from bitfleet.protocol.classifier.metadata import facts_in
from bitfleet.protocol.errors import ProtocolError


class Obstacle(Enum):
    """Why the aggregator cannot compute a device's classifier."""

    GUESSES = "it has also learned from unlabelled pictures, which stay on the device"
    NO_SUMS = "the aggregator has no sums of this device alone, as with secure aggregation"
    OTHER_PRECISION = "its sums are of another precision"
    CHANGED = "its pictures have changed since it last sent their sums"
    EARLIER = "its classifier is from an earlier time, and only the device has it"


def with_own_files(
    store: StoreReader, blobs: BlobReader, common: ExportSet, names: Iterable[str], at: float | None = None
) -> tuple[ExportSet, list[str]]:
    """Give these devices their own files. Also returns a warning for each that has to write its file itself.

    Raises:
        ExportSetError: the file that a device ran `at` a time cannot be computed.
    """
    own = dict[str, File]()
    warnings = []
    for name in dict.fromkeys(names):
        file = common.files.get(common.common_stem(name))
        if file is None:
            continue
        with store.reading() as session:
            device = session.get_one(Device, name)
            row = session.get_one(Model, common.versions[name])
            found = _own_file(session, blobs, device, row, file.model)
            if name in common.numbered:
                found = _as_recorded(found, file, stored_installations.in_force(session, [name], at).get(name), device)
        if found is Obstacle.EARLIER and at is not None:
            raise ExportSetError(
                f"{name} ran version {row.version} with its own classifier, which only the device had."
                f" '{spell('export', '--round', str(row.version))}' writes the common file"
            )
        if isinstance(found, Obstacle):
            warnings.append(
                f"{name} gets the fleet's common file, not the model that it runs: {found.value}."
                f" On the device, '{spell('save-model FILE')}' writes its own"
            )
        elif found is not None:
            own[name] = File(found, kept=False)
    return replace(common, own=own), warnings


def adapted_warnings(store: StoreReader, common: ExportSet, names: Iterable[str]) -> list[str]:
    """Warn of the devices that have run an earlier version's file with changes of their own."""
    warnings = []
    with store.reading() as session:
        for name in dict.fromkeys(names):
            file = common.files.get(common.common_stem(name))
            ran = stored_installations.digests_of_version(session, name, session.job or MAIN, common.version)
            if file and ran - {"", file.digest}:
                warnings.append(f"{name} ran another file of version {common.version}: this is the fleet's common one")
    return warnings


def _as_recorded(
    computed: bytes | Obstacle | None, common: File, entry: Installation | None, device: Device
) -> bytes | Obstacle | None:
    """Compare a result of `_own_file` with the record. Without a reported SHA-256, a device may have adapted it."""
    if entry is None or not entry.sha256:
        return Obstacle.EARLIER if site.CAPABILITY in device.info_or_blank.codecs else None
    if entry.sha256 == common.digest:
        return None
    return (
        computed if isinstance(computed, bytes) and sha256(computed).hexdigest() == entry.sha256 else Obstacle.EARLIER
    )


def _own_file(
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
    """Do what the device does in `edge.inference.classifier.learner`."""
    _, sums = feature_sums.read(blobs.get(sent.digest))
    if not site.has_other_sites(sums.count, row.pictures):
        return None
    facts = facts_in(common)
    adapter = site.Adapter.for_file(facts, held_out.decode(blobs.get(row.held_out)))
    info = device.info_or_blank
    layer_KJ = adapter.fleet.whole() if sent.doubt or site.KEEPS_COMMON in info.codecs else adapter.adapted(sums)
    labels_K, stored_KJ = site.changed_outputs(adapter.fleet, layer_KJ, facts)
    rule = confidence.regions_for_sums(facts, sums)
    if not (len(labels_K) or rule):
        return None
    answers = [(each.label, each.answer, each.pictures) for each in info.answers if info.rated == row.held_out]
    added = {**rule, site.DEVICE_LEARNED_FROM: site.Source.LABELS.value}
    return site.with_classifier(common, labels_K, stored_KJ, added | site.owner_facts(device.id, answers))
