"""Versions on trial: the steps that make them, and that replace or drop them.

A version on trial is never changed. Each round stores its result as a new version, and takes its base off trial.
"""

from collections.abc import Callable
from typing import Any, Final

from sqlalchemy import delete, update
from sqlalchemy.orm import Session

from aggregator.budgets import assignment
from aggregator.context import JobContext
from aggregator.leaves.messages import ModelFile
from aggregator.models import backbone, exports, ladder, versions
from aggregator.rounds import gate
from aggregator.rounds.kinds.base import Rejection
from aggregator.rounds.moves import announce_state, committed, move, releasing
from aggregator.rounds.planning import terms_of
from aggregator.storage.store import JobSession
from aggregator.storage.tables import DeviceSums, Model, QuantizedBackbone, Round, RoundState, Task
from aggregator.tasks import mark_missed
from protocol.model.precision import Precision

OF_EARLIER_RELEASE: Final = "this release trains layers in another way"


def make_rung(context: JobContext, number: int, origin: Model, rung: Precision) -> None:
    """Put a newly quantized rung on trial, and record that as a round without devices.

    Raises:
        BlobError, ModelError, ExportError: it is damaged, or differs from its reference.
    """
    name, now = str(rung), context.fleet.clock()
    with context.store.reading() as session:
        digest, top = backbone.quantized(session, origin.backbone)[name], versions.current(session).version
    row = Model(version=number, digest=digest, made_at=now, rung=name, trained=0, held_out="", precisions=[name])
    file = features(context, row)
    with context.store.transaction() as session:
        made = Round(
            number=number, state=RoundState.ANNOUNCED, base_version=origin.version, opened_at=now, closed_at=now
        )
        made.candidate, made.note = digest, f"{name} is made"
        session.add(made)
        _add(session, context, row, file)
        announce_state(session, context, made, top)
    committed(context, made)


def features(context: JobContext, row: Model) -> ModelFile:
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


def successor(current: Round, base: Model, *, backbone: str, held_out: str, **solved: Any) -> Model:
    """Return the version that a round makes of its base. `solved` is as in `Model`."""
    made = Model(version=current.number, digest=current.candidate, backbone=backbone, held_out=held_out, **solved)
    made.rung, made.precisions, made.trained = base.rung, base.precisions, base.trained
    return made


def keep(context: JobContext, made: Model, base: Model, file: ModelFile | None = None) -> None:
    """VALIDATING → COMMITTED: trained layers or a solved classifier go on trial, and no device runs them."""
    with move(context, RoundState.COMMITTED) as (session, moved):
        moved.closed_at = made.made_at = context.fleet.clock()
        end(session, base.version)
        _add(session, context, made, file)
        if made.trained != base.trained:
            mark_missed(session, Task.round == made.version)


def release(
    context: JobContext, current: Round, made: Model, base: Model, must_pass: Callable[[], bool] | None = None
) -> Rejection | None:
    """VALIDATING → COMMITTED: export a version and offer it to devices, unless the gate holds it back.

    `must_pass` is given for a new classifier of the top rung, and says whether it is released even if it is worse.
    """
    made.precisions = [made.rung] if made.rung else context.job.top_precisions
    kept = exports.for_release(context, made, made.precisions)
    if (fall := gate.lost_on_hold_out(context, current, kept)) is not None and not (must_pass and must_pass()):
        why = gate.note(context, fall)  # a version on trial is expected to fail sometimes, so that is not an incident
        return drop(context, current, why) if base.on_trial else Rejection(why, fall)
    with releasing(context, made, kept) as session:
        end(session, base.version)
        if must_pass:
            _outdate_unused(session, context)
        forget_others(session)
        serve(session, context, current, made)
    return None


def serve(session: JobSession, context: JobContext, current: Round, made: Model | None = None) -> None:
    """Offer a version that was just `made`. If the ladder has changed, choose every device's rung again."""
    if terms_of(current).scored:
        mark_missed(session, Task.round == current.number)
    session.flush()
    moved = assignment.choose_rungs(session, context)
    for row in ladder.released(session).values():
        if row is made or not moved.isdisjoint(row.precisions):
            exports.offer_to_members(session, context, row.version, round=current.number)


def end(session: Session, version: int) -> None:
    """Take a version off trial."""
    session.execute(update(Model).where(Model.version == version, Model.on_trial).values(on_trial=False))


def drop(context: JobContext, current: Round, why: str) -> Rejection:
    """Take a round's base off trial before the round fails, so that a restart does not try it again."""
    with context.store.transaction() as session:
        end(session, current.base_version)
        forget_others(session)
    return Rejection(why)


def restore(session: Session, old: Model) -> None:
    """After a rollback, drop what descends from the rung's later versions, and bring back the old one's backbone."""
    session.execute(update(Model).where(Model.rung == old.rung, Model.on_trial).values(on_trial=False))
    if backbone.rung_of(old) not in backbone.quantized(session, old.backbone) and (old.rung or old.trained):
        session.add(QuantizedBackbone(backbone=old.backbone, precision=backbone.rung_of(old), digest=old.digest))


def _outdate_unused(session: JobSession, context: JobContext) -> None:
    """Forget the accuracy of rungs that no device needs, since they do not learn the top rung's new pictures."""
    measured = [row for row in ladder.released(session).values() if row.rung and row.scores]
    wanted = set(map(str, ladder.in_demand(session, context.job))) if measured else set()
    for row in measured:
        if row.rung not in wanted:
            row.scores = {}


def forget_others(session: Session) -> None:
    """Delete the sums and quantized weights of all backbones that are neither in use, on trial nor the origin."""
    used = {backbone.origin(session).backbone, *ladder.backbones(session)}
    for table in (DeviceSums, QuantizedBackbone):
        session.execute(delete(table).where(table.backbone.not_in(used)))


def adopt(session: Session, context: JobContext, row: Model, files: list[ModelFile]) -> None:
    """On a leaf, put a version of its root on trial in place of the one before."""
    session.execute(update(Model).where(Model.on_trial).values(on_trial=False))
    _add(session, context, row, None)
    exports.register(session, context, row.version, files)
    forget_others(session)
