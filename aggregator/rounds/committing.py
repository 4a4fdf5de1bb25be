"""End a round on the ladder: keep its version as a candidate, or release it."""

from collections.abc import Callable

from aggregator import ladder
from aggregator.context import JobContext
from aggregator.ladder import assignment, candidates, requests, stages
from aggregator.ladder.stages import Stage
from aggregator.ladder.sums import collected_sums, wanted_sums
from aggregator.leaves.messages import ModelFile
from aggregator.models import exports, ratings, scores, versions
from aggregator.policy.reasons import Ending
from aggregator.rounds import gate
from aggregator.rounds.moves import move, releasing
from aggregator.storage.job_state import stored_models
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Model, QuantizedBackbone, Round, RoundState
from aggregator.tasks.view import Rejection


def keep(context: JobContext, made: Model, file: ModelFile | None = None) -> None:
    """VALIDATING → COMMITTED: trained layers or a solved classifier become a candidate, which no device runs."""
    with move(context, RoundState.COMMITTED) as (session, moved):
        moved.closed_at = made.made_at = context.fleet.clock()
        base = session.get_one(Model, moved.base_version)
        candidates.add(session, context, made, [file] if file else (), base)
        if file is not None:
            session.merge(QuantizedBackbone(backbone=made.backbone, precision=file.precision, digest=made.digest))


def release(
    context: JobContext, current: Round, made: Model, base: Model, must_pass: Callable[[], bool] = lambda: False
) -> Rejection | None:
    """VALIDATING → COMMITTED: export a version and offer it to devices, unless the gate holds it back.

    `must_pass` says whether it is released even if it is worse. So is a backbone that the fleet goes back to.
    """
    if context.fleet.root is None:  # a leaf releases what its root has
        stages.require_move(base, Stage.RELEASED)
    made.precisions = context.job.top_precisions if made.is_top else [made.rung]
    made.is_approved = False
    kept = exports.for_release(context, made, made.precisions)
    with context.store.reading() as session:
        goes_back = base.on_trial and stored_models.was_released(session, made.backbone)
        made.missing = _missing(session, context, base)
    fall = gate.lost_on_hold_out(context, current, kept)
    if fall is not None and not (goes_back or must_pass()):
        why = gate.note(context, fall)
        if base.on_trial:  # it is expected to fail sometimes, so that is not an incident
            return candidates.drop(context, current, why, Ending.HELD_BACK)
        return Rejection(why, fall, ending=Ending.HELD_BACK)
    with releasing(context, made, kept) as session:
        stages.retire(session, version=base.version)
        if made.is_top and context.fleet.root is None:
            _outdate_unused(session, context, made)
            if goes_back:
                ratings.set_baseline(session, made.version)
        candidates.forget_others(session)
        serve(session, context, current, made)
    return None


def _missing(session: JobSession, context: JobContext, base: Model) -> dict[str, int]:
    """Return the pictures that a version's successor lacks, although the fleet has learned them."""
    before = versions.released(session).get(base.rung)
    if context.fleet.root is not None:
        return {}
    carried = wanted_sums.still_missing(session, before, base.backbone) if before else {}
    return carried | wanted_sums.of_absent(session, context, base) if base.on_trial else carried


def serve(session: JobSession, context: JobContext, current: Round, made: Model | None = None) -> None:
    """Offer a version that was just `made`. If the ladder has changed, choose every device's rung again."""
    session.flush()
    moved = assignment.choose_rungs(session, context)
    for row in versions.released(session).values():
        if row is made or not moved.isdisjoint(row.precisions):
            exports.offer_to_members(session, context, row.version, round=current.number)


def _outdate_unused(session: JobSession, context: JobContext, top: Model) -> None:
    """Forget the accuracy of rungs that no device needs, since they do not learn the top rung's new pictures."""
    measured = [row for row in versions.released(session).values() if not row.is_top and row.scores]
    wanted = ladder.in_demand(session, context) if measured else []
    for row in measured:
        if row.rung not in wanted:
            row.rated_accuracy = scores.accuracy(row)
            row.scores = {}
            collected_sums.delete_overtaken(session, row, top)
    if measured:  # only now, so that an export has until the next version to fetch its file
        requests.fulfil(session, [row.rung for row in measured])
