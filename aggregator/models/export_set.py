"""Collect the ONNX files for selected devices, one per precision, from the store or by exporting them.

The store and its blobs are only read, so this works while the aggregator is running.
"""

import difflib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from hashlib import sha256

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import HoldOut, noise
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone, classes, evaluation, exports, forgotten, pins, test_pictures, versions
from bitfleet.aggregator.storage import stored_installations
from bitfleet.aggregator.storage.blobs import BlobError, BlobReader
from bitfleet.aggregator.storage.store import JobSession, StoreReader
from bitfleet.aggregator.storage.tables import Device, Export, Installation, Model, Round
from bitfleet.common.progress import Progress, ignore
from bitfleet.export.batch import Cache, export_all
from bitfleet.export.errors import ExportError
from bitfleet.export.writer import parse, read_metadata
from bitfleet.protocol.classifier import confidence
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
        files: by `common_stem`.
        failed: why there is no file, likewise.
        metadata: what model cards need besides a file's own metadata, likewise.
        own: by device, the files that have its own classifier, and so replace the common one.
        versions: by device, if it has a precision.
        numbered: the devices whose files are named with their version, because a pin or a time has chosen it.
    """

    version: int
    model_digest: str
    precisions: Mapping[str, str]
    files: Mapping[str, File]
    failed: Mapping[str, str]
    metadata: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    own: Mapping[str, File] = field(default_factory=dict)
    versions: Mapping[str, int] = field(default_factory=dict)
    numbered: Collection[str] = frozenset()

    def common_stem(self, device: str) -> str:
        precision = self.precisions[device]
        return f"{precision}-v{self.versions[device]}" if device in self.numbered else precision

    def stem_of(self, device: str) -> str:
        common = self.common_stem(device)
        return f"{common}-{device}" if device in self.own else common

    @property
    def by_stem(self) -> dict[str, File]:
        """The files that the devices get, by their names without the suffix."""
        found = {device: self.own.get(device) or self.files.get(self.common_stem(device)) for device in self.precisions}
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
    at: float | None = None,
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
        at: if given, each device gets the file that it ran at this time.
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
        exact = dict[str, Export]()
        if at is not None:
            exact = _recorded_files(session, blobs, selection, precisions, at)
            precisions = dict.fromkeys(precisions, "")
        elif number is None:
            exact = _pinned_files(session, precisions)
        else:
            precisions = _as_in_version(session, model, precisions)
        precisions |= {device: file.precision for device, file in exact.items()}
        rungs = versions.released(session) if model.backbone and number is None else {}
        of_devices = {device: rungs.get(name, model).version for device, name in precisions.items() if name}
        of_devices |= {device: file.version for device, file in exact.items()}
        found = ExportSet(model.version, model.digest, precisions, {}, {}, versions=of_devices, numbered=set(exact))
        wanted = {found.common_stem(device): (version, precisions[device]) for device, version in of_devices.items()}
        rows = {version: session.get_one(Model, version) for version, _ in wanted.values()}
        metadata = {
            stem: evaluation.card_facts(session, rows[version], name) for stem, (version, name) in wanted.items()
        }
        fleet = fleet or _name(session, blobs)
    files = dict[str, File]()
    failed = dict[str, str]()
    for row in rows.values() or [model]:
        names = {stem: name for stem, (version, name) in wanted.items() if version == row.version}
        made, missing = _of_version(store, blobs, row, sorted(set(names.values())), hold_out, fleet, cache, progress)
        files |= {stem: made[name] for stem, name in names.items() if name in made}
        failed |= {stem: missing[name] for stem, name in names.items() if name in missing}
    newest = rows[max(rows)] if rows else model
    return replace(
        found, version=newest.version, model_digest=newest.digest, files=files, failed=failed, metadata=metadata
    )


def _as_in_version(session: JobSession, model: Model, precisions: Mapping[str, str]) -> dict[str, str]:
    """Give each device its present precision if the version has that, and otherwise the version's own."""
    stored = [file.precision for file in exports.of_version(session, model.version)]
    possible = {*stored, *model.precisions, *[str(FP32)] * bool(model.backbone and model.is_top)}
    own = model.rung if model.backbone else next(iter(stored or model.precisions), "")
    return {device: name if name in possible else own or name for device, name in precisions.items()}


def _pinned_files(session: JobSession, names: Collection[str]) -> dict[str, Export]:
    pinned = (device for device in devices.members(session, Device.pinned_digest != "") if device.id in names)
    return {device.id: file for device in pinned if (file := pins.pinned_export(session, device))}


def _recorded_files(
    session: JobSession, blobs: BlobReader, selection: Selection, names: Collection[str], at: float
) -> dict[str, Export]:
    """Return the common file that each device ran at a time. Those that were not named may have had none."""
    entries = stored_installations.in_force(session, names, at)
    files = dict[str, Export]()
    for name in names:
        entry = entries.get(name)
        if entry is not None and entry.common_sha256:
            files[name] = _stored_file(session, blobs, entry)
        elif name in selection.names:
            raise ExportSetError(f"the record has no model of device {name!r} at that time")
    if not files:
        raise ExportSetError("the record has no model of these devices at that time")
    return files


def _stored_file(session: JobSession, blobs: BlobReader, entry: Installation) -> Export:
    """A file that is built again might differ, so only a stored one will do."""
    ran = f"device {entry.device!r} ran " + ("a version" if entry.version is None else f"version {entry.version}")
    if entry.job != session.job:
        raise ExportSetError(f"{ran} of job {entry.job} at that time")
    file: Export | None = session.get(Export, (entry.version, entry.rung))
    if file is not None and forgotten.is_withheld(session, session.get_one(Model, file.version)):
        raise ExportSetError(f"{ran}, which has learned from a device that was forgotten")
    if file is None or file.digest != entry.common_sha256 or file.digest not in blobs:
        raise ExportSetError(f"{ran}, whose file is no longer kept: see keep_rounds and keep_mb, or a backup")
    return file


def why_not_exportable(session: JobSession, model: Model) -> str:
    """Say what forbids the export of a released version, apart from missing files. Empty if nothing does."""
    if model.backbone and not model.held_out:
        return f"version {model.version} knows no classes yet: expected a version learned from the devices' pictures"
    return forgotten.why_withheld(session, model) if forgotten.is_withheld(session, model) else ""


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
    with store.reading() as session:
        if why_not := why_not_exportable(session, model):
            raise ExportSetError(why_not)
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
