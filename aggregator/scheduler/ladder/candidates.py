"""Candidates: the steps that make them, and that drop them.

A candidate is never changed. Each round stores its result as a new version, and retires its base.
"""

from collections.abc import Collection
from typing import Any, Final

from bitfleet.aggregator.background import Lane
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import backbone, exports, versions
from bitfleet.aggregator.models.exports import _keep_in_lane
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import next_network, stages
from bitfleet.aggregator.scheduler.ladder.stages import Stage
from bitfleet.aggregator.scheduler.tasks import announce_state, committed
from bitfleet.aggregator.scheduler.tasks.view import Rejection
from bitfleet.aggregator.storage.job_state import stored_models
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model, QuantizedBackbone, Round, RoundCode, RoundState
from bitfleet.aggregator.transport.leaves.messages import ModelFile

OF_EARLIER_RELEASE: Final = "this release trains layers in another way"
SUPERSEDED: Final = "what it worked on was forgotten, reset or replaced meanwhile"


def why_outdated(context: JobContext, current: Round) -> str:
    """Say why a round of sums or scores cannot go on. Empty if it can."""
    with context.store.reading() as session:
        base = session.get_one(Model, current.base_version)
        is_withdrawn = session.get_one(Round, current.number).is_withdrawn
    return SUPERSEDED if is_withdrawn or stages.of(base) is Stage.RETIRED else ""


def make_rung(context: JobContext, number: int, rung: str) -> None:
    """Make the pretrained network a rung's candidate, and record that as a round without devices.

    If the rung has a released version, its training was withdrawn or the job is moving, so nothing is compared.

    Raises:
        BlobError, ModelError, ExportError: it is damaged, or differs from its reference.
    """
    row = Model(version=number, rung=rung, trained=0, held_out="")
    with context.store.reading() as session:
        origin = next_network.origin_for(session, rung)
        first = backbone.origin(session)
        released = versions.released(session)
        row.digest = origin.digest if row.is_top else backbone.quantized(session, origin.backbone)[rung]
    row.is_approved = row.rung in released
    if not row.is_top:
        file = features(context, row)
    else:
        row.backbone = origin.backbone
        file = _export_backbone(context, origin, number, Lane.EXPORT)
    if origin.backbone != first.backbone:
        note = "the fleet moves to another network, or to new features"
    elif row.is_approved:
        note = f"{context.job.rung_name(rung)} returned to the pretrained network"
    else:
        note = f"{context.job.rung_name(rung)} was made from the pretrained network"
    record(context, Round(note=note, base_version=first.version, terms={"rung": rung}), row, file)


def make_from_trained(context: JobContext, number: int, rung: str, digest: str, source: Model, note: str) -> None:
    """Make weights that come from another rung a candidate. It inherits the training of that rung's version."""
    row = Model(version=number, rung=rung, digest=digest, held_out="", is_approved=False)
    row.trained = source.trained
    row.trained_in = source.trained_in
    made = Round(note=note, base_version=source.version, terms={"rung": rung, "scored": source.backbone})
    record(context, made, row, features(context, row))


def record(context: JobContext, made: Round, row: Model, file: ModelFile) -> None:
    """Store a candidate that no device has worked on. `made` has the note and the base of its round."""
    name = row.rung
    row.precisions = [name]
    made.number = row.version
    made.kind = RoundCode.MAKE
    made.state = RoundState.ANNOUNCED
    made.candidate = row.digest
    made.opened_at = made.closed_at = row.made_at = context.fleet.clock()
    with context.store.transaction() as session:
        session.add(made)
        if not row.is_top:
            session.merge(QuantizedBackbone(backbone=row.backbone, precision=name, digest=row.digest))
        add(session, context, row, [file])
        announce_state(session, context, made, versions.released(session)[TOP_RUNG].version)
    committed(context, made)


def features(context: JobContext, row: Model) -> ModelFile:
    """Give a version the key of its new backbone, and export the file that computes its features.

    Raises:
        NotYet: the export is running in the background.
    """
    row.backbone = backbone.key_of(context.models.read(row.digest), row.lower_rung)
    return _export_backbone(context, row, row.version, Lane.EXPORT)


def features_of(context: JobContext, row: Model, version: int) -> ModelFile:
    """Export a version's backbone under a version number. The file has no classes, since they may be outdated."""
    return _export_backbone(context, row, version, None)


def _export_backbone(context: JobContext, row: Model, version: int, lane: Lane | None) -> ModelFile:
    bare = Model(version=version, digest=row.digest, backbone=row.backbone, rung=row.rung, trained=row.trained)
    (file,) = _keep_in_lane(
        context, lane, bare, [bare.rung], lambda: backbone.without_classes(context.models.read(bare.digest))
    )
    return file


def add(
    session: JobSession, context: JobContext, row: Model, files: Collection[ModelFile], base: Model | None = None
) -> None:
    """Store a candidate with its files. `base` is the version that devices have worked on, if they have."""
    stages.add_candidate(session, row, base)
    session.flush()
    exports.register(session, context, row.version, files)


def successor(current: Round, base: Model, *, backbone: str, held_out: str, **solved: Any) -> Model:
    """Return the version that a round makes of its base. `solved` is as in `Model`."""
    made = Model(version=current.number, digest=current.candidate, backbone=backbone, held_out=held_out, **solved)
    made.rung = base.rung
    made.precisions = base.precisions
    made.trained = base.trained
    made.trained_in = base.trained_in
    made.is_approved = base.is_approved
    return made


def drop(context: JobContext, current: Round, why: str, ending: Ending) -> Rejection:
    """Retire a round's base before the round fails, so that a restart does not try it again."""
    with context.store.transaction() as session:
        stages.retire(session, version=current.base_version)
        forget_others(session)
    return Rejection(why, ending=ending)


def forget_others(session: JobSession) -> None:
    """Delete what is stored for backbones that no rung has. Pretrained networks keep their sums and weights."""
    used = ladder.backbones(session)
    stored_models.delete_other_scores(session, used)
    stored_models.delete_other_backbones(session, used | {row.backbone for row in backbone.all_origins(session)})
