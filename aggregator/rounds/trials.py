"""Versions on trial: the steps that make them, and that replace or drop them.

A version on trial is never changed. Each round stores its result as a new version, and takes its base off trial.
"""

from sqlalchemy import delete, update
from sqlalchemy.orm import Session

from aggregator.context import JobContext
from aggregator.leaves.messages import ModelFile
from aggregator.models import backbone, exports, ladder, versions
from aggregator.rounds import planning, tuning
from aggregator.rounds.moves import announce_state, committed, fail, move
from aggregator.storage.tables import DeviceSums, Model, QuantizedBackbone, Round, RoundState, Task
from protocol.precision import Precision
from protocol.rungs import parse_rung


def make_rung(context: JobContext, number: int, origin: Model, rung: Precision) -> None:
    """Put a newly quantized rung on trial, and record that as a round without devices.

    Raises:
        BlobError, ModelError, ExportError: it is damaged, or differs from its reference.
    """
    name, now = str(rung), context.fleet.clock()
    with context.store.reading() as session:
        digest, top = backbone.quantized(session, origin.backbone)[name], versions.current(session).version
    row = Model(version=number, digest=digest, made_at=now, rung=name, trained=0, held_out="", precisions=[name])
    file = _features(context, row)
    with context.store.transaction() as session:
        made = Round(
            number=number, state=RoundState.ANNOUNCED, base_version=origin.version, opened_at=now, closed_at=now
        )
        made.candidate, made.note = digest, f"{name} is made"
        session.add(made)
        _add(session, context, row, file)
        announce_state(session, context, made, top)
    committed(context, made)


def _features(context: JobContext, row: Model) -> ModelFile:
    """Give a version the key of its new backbone, and export the file that computes its features."""
    model = context.models.read(row.digest)
    row.backbone = backbone.key_of(model, row.rung)
    return exports.keep(context, backbone.without_classes(model), row.version, backbone.rung_of(row), row)


def _add(session: Session, context: JobContext, row: Model, file: ModelFile | None) -> None:
    row.released, row.on_trial = False, True
    session.add(row)
    session.flush()
    if file is not None:
        session.merge(QuantizedBackbone(backbone=row.backbone, precision=file.precision, digest=row.digest))
        exports.register(session, context, row.version, [file])


def keep(context: JobContext, current: Round, base: Model) -> None:
    """VALIDATING → COMMITTED: the trained layers or solved classifier go on trial, and no device runs them.

    Raises:
        BlobError, ModelError, ExportError: the result of a training is damaged, or differs from its reference.
    """
    row, file = Model(version=current.number, digest=current.candidate, made_at=context.fleet.clock()), None
    row.rung, row.precisions, row.trained = base.rung, base.precisions, base.trained + tuning.is_tuning(current)
    row.backbone, row.held_out = current.terms.get("backbone", ""), current.terms.get("held_out", "")
    if tuning.is_tuning(current) and not row.trained % tuning.rounds_of(parse_rung(backbone.rung_of(row))):
        file = _features(context, row)
    with move(context, RoundState.COMMITTED) as (session, moved):
        moved.closed_at = context.fleet.clock()
        end(session, base.version)
        _add(session, context, row, file)
        if tuning.is_tuning(current):
            planning.mark_missed(session, Task.round == current.number)


def end(session: Session, version: int) -> None:
    """Take a version off trial."""
    session.execute(update(Model).where(Model.version == version, Model.on_trial).values(on_trial=False))


def drop(context: JobContext, current: Round, why: str) -> None:
    """VALIDATING → ROLLED_BACK: the round's base is dropped, and devices keep the version that they have."""
    with context.store.transaction() as session:  # first, so that a restart does not try it again
        end(session, current.base_version)
        forget_others(session)
    fail(context, RoundState.ROLLED_BACK, why)


def restore(session: Session, old: Model) -> None:
    """After a rollback, drop what descends from the rung's later versions, and bring back the old one's backbone."""
    session.execute(update(Model).where(Model.rung == old.rung, Model.on_trial).values(on_trial=False))
    if backbone.rung_of(old) not in backbone.quantized(session, old.backbone) and (old.rung or old.trained):
        session.add(QuantizedBackbone(backbone=old.backbone, precision=backbone.rung_of(old), digest=old.digest))


def outdate_unused(session: Session, context: JobContext) -> None:
    """Forget the accuracy of rungs that no device needs, since they do not learn the top rung's new pictures."""
    wanted = set(map(str, ladder.in_demand(session, context.job)))
    for row in ladder.released(session).values():
        if row.rung and row.rung not in wanted:
            row.scores = {}


def forget_others(session: Session) -> None:
    """Delete the sums and quantized weights of all backbones that are neither in use, on trial nor the origin."""
    used = {backbone.origin(session).backbone, *ladder.backbones(session)}
    for table in (DeviceSums, QuantizedBackbone):
        session.execute(delete(table).where(table.backbone.not_in(used)))
