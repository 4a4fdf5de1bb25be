"""Whatever the fleet calls current equals a fresh solve from the present pictures.

Sums are exact, and solving is deterministic. So it is enough that the solver's total was that of exactly these pictures
with their labels, and had no flips that are forbidden now.
"""

from contextlib import suppress

from histories.model_files import ModelFile
from histories.violation import Code, Violation
from histories.world import World

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import exports, versions
from bitfleet.aggregator.scheduler.ladder import status
from bitfleet.aggregator.scheduler.ladder.flipping import plan_of
from bitfleet.aggregator.storage.blobs import BlobError, BlobReader
from bitfleet.aggregator.storage.tables import Export


def check_current(world: World) -> None:
    """Check each rung that the fleet calls current. A root knows only what its leaves have reported."""
    world.let_leaves_report()
    for context in world.root.fleet.jobs.values():
        with context.store.reading() as session:
            rows = [row for row in versions.released(session).values() if row.held_out]
            current = [row for row in rows if status.assess_version(session, row, context).is_current]
        for row in current:
            check_version(world, context, row.version, row.rung)


def check_version(world: World, context: JobContext, version: int, rung: str) -> None:
    file = _stored_file(world, context, version, rung)
    if file is None:
        return
    world.judge.checked_versions.add((context.name, version))
    subject = f"{file} is called current"
    for device in world.devices.values():
        learned = {picture for picture in file.pictures if picture.device == device.name}
        if device.is_forgotten or device.job != context.name:
            present = frozenset()
        elif device.is_revoked or not device.scanned.record.source:
            continue  # the fleet cannot know its pictures
        else:
            present = world.judge.learnable(device.announced, context.name)
        if learned != present and (learned or not world.judge.distrusts_any()):
            raise Violation(Code.STALE, f"{subject}, but differs in {len(learned ^ present)} pictures of {device.name}")
    if not file.names <= world.judge.listed_names(context.name):
        raise Violation(Code.STALE, f"{subject}, but has the names {sorted(file.names)}")
    if has_forbidden_flips(context, file):
        raise Violation(Code.STALE_FLIPS, f"{subject}, but has forbidden flips")


def has_forbidden_flips(context: JobContext, file: ModelFile) -> bool:
    with context.store.reading() as session:
        allowed = dict(enumerate(plan_of(session, context).allowed))
    return any(flips & ~allowed.get(label, 0) for label, flips in file.flips)


def _stored_file(world: World, context: JobContext, version: int, rung: str) -> ModelFile | None:
    """None if it is damaged."""
    with context.store.reading() as session, suppress(BlobError):
        export = session.get_one(Export, (version, rung))
        data = BlobReader(context.fleet.blobs.folder).get(export.digest)
        offer = exports._offer(session, context, export)
        return offer and world.provenance.file_of(offer, data)
    return None
