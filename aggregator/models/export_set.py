"""Collect the ONNX files for selected devices, one per precision, from the store or by exporting them.

The store and its blobs are only read, so this works while the aggregator is running.
"""

import difflib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from fnmatch import fnmatchcase
from hashlib import sha256

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import HoldOut, noise
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone, classes, evaluation, exports, forgotten, test_pictures, versions
from bitfleet.aggregator.storage import stored_sums
from bitfleet.aggregator.storage.blobs import BlobError, BlobReader
from bitfleet.aggregator.storage.store import JobSession, StoreReader
from bitfleet.aggregator.storage.tables import Device, DeviceSums, Export, Model, Round
from bitfleet.common.progress import Progress, ignore
from bitfleet.common.spelling import spell
from bitfleet.export.batch import Cache, export_all
from bitfleet.export.errors import ExportError
from bitfleet.export.writer import parse, read_metadata
from bitfleet.protocol.classifier import confidence, feature_sums, held_out, site
from bitfleet.protocol.classifier.metadata import facts_in
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.operators.mending import mended


class ExportSetError(AggregatorError):
    """A requested device, round or fleet name is not in the store."""


@dataclass(frozen=True, slots=True)
class Selection:
    """Selects devices by name, by group (`kitchen`) or name pattern (`pi-*`), or all of them."""

    names: tuple[str, ...] = ()
    groups: tuple[str, ...] = ()
    everyone: bool = False


@dataclass(frozen=True, slots=True)
class File:
    """An ONNX file. If `kept` is true, it came from the store, and devices were offered exactly these bytes."""

    model: bytes = field(repr=False)
    kept: bool

    @property
    def digest(self) -> str:
        return sha256(self.model).hexdigest()


@dataclass(frozen=True, slots=True)
class ExportSet:
    """Files for devices.

    Attributes:
        version: the model's version, which equals its round number. With several rungs, the newest of theirs.
        precisions: by device; empty if not decided yet.
        files: by precision.
        failed: why there is no file, by precision.
        metadata: what model cards need besides a file's own metadata, by precision.
        own: by device, the files that have its own classifier, and so replace that of its precision.
    """

    version: int
    model_digest: str
    precisions: Mapping[str, str]
    files: Mapping[str, File]
    failed: Mapping[str, str]
    metadata: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    own: Mapping[str, File] = field(default_factory=dict)

    def stem_of(self, device: str) -> str:
        precision = self.precisions[device]
        return f"{precision}-{device}" if device in self.own else precision

    @property
    def by_stem(self) -> dict[str, File]:
        """The files that the devices get, by their names without the suffix."""
        found = {device: self.own.get(device) or self.files.get(name) for device, name in self.precisions.items()}
        return {self.stem_of(device): file for device, file in found.items() if file}


def choose(session: JobSession, selection: Selection) -> dict[str, str]:
    """Return the precision of each selected device.

    Raises:
        HandoutError: a device is unknown or has no precision yet, a group is empty, or no device is selected.
    """
    rows = devices.members(session)
    members = {row.id: row.precision for row in rows}
    chosen = set(members) if selection.everyone else set()
    for name in selection.names:
        _require(session, name, members)
        chosen.add(name)
    for group in selection.groups:
        chosen |= _matching(rows, group)
    if not chosen:
        raise ExportSetError(
            "no device is selected: the fleet has none" if selection.everyone else "no device is selected"
        )
    return {name: members[name] for name in sorted(chosen)}


def _matching(rows: Sequence[Device], wanted: str) -> set[str]:
    """Find devices by group or by name pattern. Group names never contain `*`, `?` or `[`."""
    if set(wanted) & set("*?["):
        matching = {row.id for row in rows if fnmatchcase(row.id, wanted)}
        missing = "no device name matches"
    else:
        matching = {row.id for row in rows if row.group == wanted}
        known = ", ".join(sorted({row.group for row in rows} - {""})) or "none"
        missing = f"no device of the fleet is in it; groups are: {known}; a pattern of names has a *"
    if not matching:
        raise ExportSetError(f"group {wanted!r}: {missing}")
    return matching


def _require(session: JobSession, name: str, members: Mapping[str, str]) -> None:
    row = session.get(Device, name)
    if row is None:
        known = list(session.scalars(select(Device.id)))
        close = difflib.get_close_matches(name, known, 1)
        raise ExportSetError(f"device {name!r} is not known" + (f"; did you mean {close[0]}?" if close else ""))
    if row.revoked:
        raise ExportSetError(f"device {name!r} is revoked")
    if not members.get(name):
        raise ExportSetError(
            f"device {name!r} has no precision yet: {row.reason or 'that is decided when a round opens'}"
        )


def model_of(session: JobSession, number: int | None) -> Model:
    """Return the model that round `number` produced or, by default, the one last offered to devices.

    Raises:
        HandoutError: the round produced no model.
    """
    version = versions.exported(session) if number is None else number
    model = versions.newest(session) if version is None else session.get(Model, version)
    if model is not None and model.released:
        return model
    if model is not None:
        raise ExportSetError(f"the model of round {number} was never released")
    if number is None:
        raise ExportSetError("the store holds no model yet")
    row = session.get(Round, number)
    if row is not None:
        raise ExportSetError(f"round {number} made no model: it is {row.state.value}")
    made = session.scalars(select(Model.version).order_by(Model.version)).all()
    known = f"from {made[0]} to {made[-1]}" if made else "none, the store holds no model yet"
    raise ExportSetError(f"round {number} is not known: expected one {known}")


def collect_files(
    store: StoreReader,
    blobs: BlobReader,
    selection: Selection,
    *,
    number: int | None = None,
    hold_out: HoldOut | None = None,
    fleet: str | None = None,
    cache: Cache | None = None,
    progress: Progress,
) -> ExportSet:
    """Collect the files for the selected devices.

    Args:
        store: the fleet's database.
        blobs: its files.
        selection: which devices.
        number: the round that produced the model; None for the model last offered to devices.
        hold_out: pictures to check new exports on; None uses noise.
        fleet: its name, needed if no export has it.
        cache: earlier exports.
        progress: called after each new export.

    Raises:
        HandoutError: a device, group or round is unknown, the version is withheld, or the fleet's name is missing.
        BlobError, ModelError: the model is missing or damaged.
    """
    with store.reading() as session:
        precisions = choose(session, selection)
        model = model_of(session, number)
        rungs = versions.released(session) if model.backbone and number is None else {}
        fleet = fleet or _name(session, blobs)
        rows = {name: rungs.get(name, model) for name in precisions.values() if name}
        metadata = {name: evaluation.card_facts(session, row, name) for name, row in rows.items()}
    found = ExportSet(model.version, model.digest, precisions, {}, {}, metadata)
    for row in dict.fromkeys(rows.values()) or [model]:
        wanted = sorted(name for name in rows if rows[name] is row)
        files, failed = _of_version(store, blobs, row, wanted, hold_out, fleet, cache, progress)
        found = replace(found, files={**found.files, **files}, failed={**found.failed, **failed})
    newest = max(rows.values(), key=lambda row: row.version, default=model)
    return replace(found, version=newest.version, model_digest=newest.digest)


def file_of(
    store: StoreReader, blobs: BlobReader, row: Model, precision: str, fleet: str | None, cache: Cache | None
) -> bytes:
    """Return one file of a version, whether or not a device runs it. Raises like `collect_files`."""
    with store.reading() as session:
        fleet = fleet or _name(session, blobs)
    files, failed = _of_version(store, blobs, row, [precision], None, fleet, cache, ignore)
    if failed:
        raise ExportSetError(failed[precision])
    return files[precision].model


def _of_version(
    store: StoreReader,
    blobs: BlobReader,
    model: Model,
    wanted: Sequence[str],
    hold_out: HoldOut | None,
    fleet: str | None,
    cache: Cache | None,
    progress: Progress,
) -> tuple[dict[str, File], dict[str, str]]:
    """Return a version's files, and why others are missing, by precision."""
    version = model.version
    digest = model.digest
    trained = model.precisions
    if model.backbone and not model.held_out:
        raise ExportSetError(
            f"version {version} knows no classes yet: expected a version learned from the devices' pictures"
        )
    with store.reading() as session:
        if forgotten.is_withheld(session, model):
            raise ExportSetError(forgotten.why_withheld(session, model))
        kept = _kept(session, blobs, version, wanted)
        quantized = backbone.quantized(session, model.backbone) if model.backbone else {}
        is_trained = bool(model.backbone) and backbone.is_trained(session, model)
        in_use = {row.backbone for row in versions.released(session).values()} if model.backbone else set()
        class_names = classes.for_models(session)
        labels = test_pictures.labels_by_name(session)
        of_job = classes.same_facts(session) | credit.stored(session)
    if model.backbone and model.is_top:  # floats need neither training nor calibration
        trained = list(dict.fromkeys([*trained, str(FP32)]))
        if model.backbone in in_use:
            quantized = {str(FP32): digest} | quantized
    if not version and not trained and not kept:
        raise ExportSetError("there is no model yet: the first round makes one")
    held = f"version {version} was trained at {', '.join(trained) or 'no precision'}"
    failed = {name: f"{name}: no profile of it, {held}" for name in wanted if name not in kept and name not in trained}
    if model.backbone:
        late = {name for name in wanted if name not in kept and name not in failed and name not in quantized}
        why = "the network is still being quantized; try again in a few minutes"
        if model.backbone not in in_use:
            why = f"the layers of version {version} have been replaced or withdrawn, and its file is no longer kept"
        failed |= {name: f"{name}: {why}" for name in late}
    missing = [name for name in wanted if name not in kept and name not in failed]
    if not missing:
        return kept, failed
    if digest not in blobs:
        raise ExportSetError(
            f"the model of round {version} is no longer kept: see keep_rounds and keep_mb, or a backup"
        )
    if fleet is None:
        raise ExportSetError("model files need the fleet's name, and no earlier export has it: give --fleet")
    master = GlobalModel.from_bytes(blobs.get(digest))
    jobs = []
    shown = (hold_out or noise(master.network)).in_fleet(class_names, labels)
    for name in missing:
        facts = exports.metadata(fleet, version, name, model.backbone, trained=is_trained)
        facts |= confidence.without_centres(exports.confidence_facts(blobs, model, name)) | of_job
        integers = GlobalModel.from_bytes(blobs.get(quantized[name])) if model.backbone else None
        jobs.append(exports.job_of(master, integers, name, shown, class_names, facts))
    made = dict(zip(missing, export_all(jobs, cache=cache, progress=progress), strict=True))
    failed |= {name: str(each) for name, each in made.items() if isinstance(each, ExportError)}
    files = {name: File(each.model, kept=False) for name, each in made.items() if not isinstance(each, ExportError)}
    return kept | files, failed


def _kept(session: JobSession, blobs: BlobReader, version: int, wanted: Collection[str]) -> dict[str, File]:
    """Read a version's stored files. A damaged file counts as missing."""
    files = {}
    for row in session.scalars(select(Export).where(Export.version == version, Export.precision.in_(wanted))):
        try:
            stored = blobs.get(row.digest)
        except BlobError:
            continue
        model = mended(stored)
        files[row.precision] = File(model, kept=model == stored)
    return files


def _name(session: JobSession, blobs: BlobReader) -> str | None:
    """Read the fleet's name from its newest export."""
    for digest in session.scalars(select(Export.digest).order_by(Export.version.desc())):
        try:
            return read_metadata(parse(blobs.get(digest))).get("fleet")
        except (BlobError, ExportError):
            continue
    return None


# --- a device's own file, computed on demand from the sums that it has sent (BF-281); nothing is stored ---


class Obstacle(Enum):
    """Why the aggregator cannot compute a device's classifier."""

    GUESSES = "it has also learned from unlabelled pictures, which stay on the device"
    NO_SUMS = "the aggregator has no sums of this device alone, as with secure aggregation"
    OTHER_PRECISION = "its sums are of another precision"
    CHANGED = "its pictures have changed since it last sent their sums"


def with_own_files(
    store: StoreReader, blobs: BlobReader, common: ExportSet, names: Iterable[str]
) -> tuple[ExportSet, list[str]]:
    """Give these devices their own files. Also returns a warning for each that has to write its file itself."""
    own = dict[str, File]()
    warnings = []
    for name in dict.fromkeys(names):
        precision = common.precisions[name]
        if precision not in common.files:
            continue
        with store.reading() as session:
            row = versions.released(session).get(precision) or versions.current(session)
            found = _own_file(session, blobs, session.get_one(Device, name), row, common.files[precision].model)
        if isinstance(found, Obstacle):
            warnings.append(
                f"{name} gets the fleet's common file, not the model that it runs: {found.value}."
                f" On the device, '{spell('save-model FILE')}' writes its own"
            )
        elif found is not None:
            own[name] = File(found, kept=False)
    return replace(common, own=own), warnings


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
