"""Notice stored files that are missing or damaged, and replace them.

    feature sums                    requested again from their device or leaf
    the pretrained network          read again from `start`
    its quantized weights           quantized again
    an ONNX file                    exported again
    a solved classifier             solved again
    trained weights                 a rung is trained again; from scratch, the newest intact version is restored
    files of the root, on a leaf    fetched again
    an optimizer's memory           the next round starts without it

A file is known to be damaged once reading it has failed (`BlobReader.damaged`). `Scrubber` reads the files in use from
time to time, so that this happens before they are needed. What cannot be replaced is a critical problem. Nothing is
replaced while most files are missing (`retention.update_suspension`).
"""

import logging
from collections.abc import Callable, Collection, Iterator
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Final

from sqlalchemy import select, update

from bitfleet.aggregator import rounds
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.health.maintenance import retention
from bitfleet.aggregator.health.maintenance.retention import FileKind
from bitfleet.aggregator.models import backbone, exports, initial_model, pins, quantizing, versions
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler.ladder import candidates, forgetting, stages
from bitfleet.aggregator.storage import stored_sums
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.tables import MASKED, DeviceSums, Export, Model
from bitfleet.export.errors import ExportError

SCRUB_BYTES: Final = 200_000_000
"""The most that one pass reads."""
SCRUB_AGAIN_S: Final = 86_400.0
"""How often a file is read whose size and time have not changed."""
RETRY_S: Final = 60.0
LOST: Final = "a stored file was missing or damaged"

log = logging.getLogger("bitfleet.aggregator")


class Scrubber:
    """Reads the files in use, first those that have changed on disk. `run` may be called from any one thread."""

    def __init__(self, fleet: FleetContext) -> None:
        self._fleet = fleet
        self._read: dict[str, tuple[object, float]] = {}

    def run(self) -> None:
        blobs = self._fleet.blobs
        now_s = self._fleet.monotonic()
        if not blobs.folder.is_dir():  # so it cannot be held
            blobs.damaged.update(retention.all_in_use(self._fleet))
            self._fleet.wake()
            return
        left_bytes = SCRUB_BYTES
        with blobs.held():
            files = retention.all_in_use(self._fleet)
            self._read = {digest: self._read[digest] for digest in files.keys() & self._read.keys()}
            for digest in sorted(files, key=lambda each: (files[each] is FileKind.UPDATE, each not in self._read)):
                state = _state(blobs.file(digest))
                before, at_s = self._read.get(digest, (None, -SCRUB_AGAIN_S))
                if (left_bytes > 0 or not state[0]) and (state != before or now_s - at_s >= SCRUB_AGAIN_S):
                    self._read[digest], left_bytes = (state, now_s), left_bytes - state[0]
                    blobs.is_intact(digest)
        if blobs.damaged:
            self._fleet.wake()


def _state(path: Path) -> tuple[int, int]:
    try:
        found = path.stat()
    except OSError:
        return 0, 0
    return found.st_size, found.st_mtime_ns


def mend(context: JobContext) -> None:
    """Replace a job's damaged files, and note in `context.lost` which cannot be. Call on the coordinator's thread."""
    blobs = context.fleet.blobs
    now_s = context.fleet.monotonic()
    damaged, (seen, at_s) = set(blobs.damaged), context.mended
    if not damaged:
        context.lost = {}
    is_due = bool(damaged or blobs.awaited) and (damaged != seen or now_s - at_s >= RETRY_S)
    is_confirmed = retention.is_repair_confirmed(blobs)
    is_due |= is_confirmed and bool(blobs.awaited)
    if is_due or is_confirmed:
        retention.update_suspension(blobs, retention.all_in_use(context.fleet))
    if not is_due:
        return
    if blobs.awaited:
        context.mended = damaged, now_s
        return
    _request_sums(context)
    if not _fetch_again(context):
        context.lost = dict(_rebuild(context))
    blobs.damaged &= retention.all_in_use(context.fleet).keys()
    context.mended = set(blobs.damaged), now_s


def _request_sums(context: JobContext) -> None:
    """Mark damaged sums, so that they stop counting and their device is asked again."""
    damaged = set(context.fleet.blobs.damaged)
    with context.store.reading() as session:
        rows = session.execute(
            select(DeviceSums.device, DeviceSums.leaf, DeviceSums.digest).where(~DeviceSums.is_damaged)
        )
        found = [row for row in rows if row.digest in damaged and not row.digest.startswith(MASKED)]
        lost_plain = damaged.intersection(row.plain_digest for row in stored_sums.with_plain_sums(session))
        held_back = stored_sums.held_back_sums(session)
        accepted = {
            digest for row in held_back for digest in (row.accepted_digest, row.accepted_plain_digest) if digest
        }
    if lost_accepted := damaged & accepted:  # their device no longer has them either
        with context.store.transaction() as session:
            stored_sums.drop_damaged_accepted(session, lost_accepted)
    if lost_plain:  # they come again with the device's next sums
        with context.store.transaction() as session:
            affected = update(DeviceSums).where(DeviceSums.plain_digest.in_(lost_plain))
            session.execute(affected.values(plain_digest="", plain_base=""))
    for device, leaf, digest in found:
        log.warning("the feature sums of %s are missing or damaged, and are requested again", device or leaf)
        with context.store.transaction() as session:
            session.execute(update(DeviceSums).where(DeviceSums.digest == digest).values(is_damaged=True))


def _fetch_again(context: JobContext) -> bool:
    """Replace the files that came from a root aggregator. Return False if there is none."""
    blobs = context.fleet.blobs
    digests = context.fleet.peers.files_of_root(context.name)
    _verify(context, digests)
    blobs.remove(digest for digest in digests & blobs.damaged if blobs.file(digest).exists())
    return context.fleet.peers.fetch_again(context.name)


def _verify(context: JobContext, digests: Collection[str]) -> None:
    """Read these files and their bases, because one damaged base affects many."""
    blobs = context.fleet.blobs
    for digest in {*digests, *map(blobs.base_of, digests)} - {""}:
        blobs.is_intact(digest)


def _rebuild(context: JobContext) -> Iterator[tuple[str, str]]:
    """Rebuild the files of the newest version of each rung. Yield the digest and name of those that cannot be."""
    damaged = context.fleet.blobs.damaged
    with context.store.reading() as session:
        current = versions.current(session)
        origins = backbone.all_origins(session) if current.backbone else []
        rows = [*versions.released(session).values()] if origins else [current]
        integers = {origin: backbone.quantized(session, origin.backbone) for origin in origins}
        candidates = versions.candidates(session)
        needed = retention.in_use(session, context)
        pinned = pins.all_files(session)
    if not any(needed.get(digest) not in {None, FileKind.UPDATE} for digest in list(damaged)):
        return
    _verify(
        context, [digest for digest, kind in needed.items() if digest and kind in {FileKind.MODEL, FileKind.EXPORT}]
    )
    pretrained = set[str]()
    for origin in origins:
        pretrained |= {origin.digest, *integers[origin].values()}
        if origin.digest in damaged and not _tried(partial(initial_model.read_start_again, context, origin)):
            yield origin.digest, "the pretrained network"
        for rung, digest in integers[origin].items():
            if digest in damaged and not _quantize_again(context, origin, rung, digest):
                yield digest, f"the network at {rung}"
    for row in candidates:
        if _has_damaged(context, row):
            _drop(context, row)
    for row in rows:
        yield from _rebuild_version(context, row, pretrained)
    for file in pinned:  # it has no successor that would replace it
        if file.digest in damaged:
            yield file.digest, f"the pinned file of version {file.version}"


def _tried(rebuild: Callable[[], object]) -> bool:
    try:
        rebuild()
    except (AggregatorError, ExportError, rounds.IllegalMove) as error:
        log.warning("a damaged file could not be rebuilt: %s", error)
        return False
    return True


def _quantize_again(context: JobContext, origin: Model, rung: str, digest: str) -> bool:
    """Start to quantize the network again. Return False if that is impossible, or has given other integers."""
    if origin.digest in context.fleet.blobs.damaged:
        return False
    with context.store.transaction() as session:
        if candidates.discard_old_rounding(session, rung):
            return True
    quantizing.request(context, origin.backbone, origin.digest, rung, expected=digest)
    return not quantizing.failure(context, rung)


def _has_damaged(context: JobContext, row: Model) -> bool:
    with context.store.reading() as session:
        file = backbone.features_file(session, row.backbone)
    return not context.fleet.blobs.damaged.isdisjoint([*row.files, file.digest if file else ""])


def _drop(context: JobContext, row: Model) -> None:
    """Drop a candidate. Its work is done again."""
    last = rounds.newest(context)
    if last is not None and last.base_version == row.version:
        _tried(lambda: rounds.abort(context, LOST, Ending.SUPERSEDED))
    with context.store.transaction() as session:
        stages.retire(session, version=row.version)


def _rebuild_version(context: JobContext, row: Model, of_origin: Collection[str]) -> Iterator[tuple[str, str]]:
    damaged = context.fleet.blobs.damaged
    with context.store.reading() as session:
        weights = backbone.quantized(session, row.backbone).get(row.rung, "") if row.backbone else row.digest
        files = exports.of_version(session, row.version)
    if weights in damaged:
        if weights in of_origin:
            return
        if row.trained_in:
            log.warning("the fine-tuned weights of version %d are damaged, and are fine-tuned again", row.version)
            with context.store.transaction() as session:
                forgetting.withdraw(session, context.fleet, row.trained_in[-1:])
        elif not _tried(lambda: _restore_older(context, row)):
            yield weights, f"the fine-tuned weights of version {row.version}"
        return
    for file in files if damaged.isdisjoint(row.files) else ():  # otherwise the classifier is solved again
        if file.digest in damaged and not _tried(partial(_export_again, context, row, file)):
            yield file.digest, f"the ONNX file of version {row.version} at {file.precision}"


def _restore_older(context: JobContext, row: Model) -> None:
    """Roll back to the newest version of a rung whose files are intact. Raises BlobError if there is none."""
    blobs = context.fleet.blobs
    with context.store.reading() as session:
        first = backbone.first_version(session) if row.backbone else 0
        older = select(Model).where(
            Model.released, Model.rung == row.rung, Model.version.between(first, row.version - 1)
        )
        rows = session.scalars(older.order_by(Model.version.desc())).all()
    for old in rows:
        is_other = old.backbone != row.backbone if row.backbone else old.version > 0  # version 0 has learned nothing
        if is_other and old.digest in blobs and blobs.is_intact(old.digest):
            log.warning("version %d is damaged; version %d is restored", row.version, old.version)
            rounds.roll_back(context, old.version, LOST)
            return
    raise BlobError(f"no intact version before {row.version} is kept")


def _export_again(context: JobContext, row: Model, file: Export) -> None:
    made = exports.keep(context, context.models.read(row.digest), row.version, file.precision, row)
    log.warning("the ONNX file of version %d at %s was damaged, and is exported again", row.version, file.precision)
    with context.store.transaction() as session:
        session.execute(update(Export).where(Export.digest == file.digest).values(**asdict(made)))
        exports.offer_to_members(session, context, row.version, file.precision)
