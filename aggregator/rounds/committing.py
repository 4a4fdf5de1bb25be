"""End a round on the ladder: keep its version as a candidate, or release it."""

from collections.abc import Callable, Collection
from contextlib import nullcontext

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.model_states import Stage
from bitfleet.aggregator.models import exports, ratings, scores, versions
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import gate
from bitfleet.aggregator.rounds.moves import move, releasing
from bitfleet.aggregator.scheduler import decisions, ladder
from bitfleet.aggregator.scheduler.ladder import candidates, collected_sums, requests, stages, status, wanted_sums
from bitfleet.aggregator.scheduler.view import Rejection
from bitfleet.aggregator.storage import stored_models
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model, QuantizedBackbone, Round, RoundState
from bitfleet.aggregator.transport.leaves.messages import ModelFile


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

    `must_pass` says whether it is released even if it is worse. So is a backbone that the fleet goes back to, and
    the network that it moves to.
    """
    stages.require_move(base, Stage.RELEASED)
    is_move = context.move is not None and context.move.backbone == made.backbone
    job = context.configured_job if is_move else context.job
    _prepare_release(made, job)
    kept = exports.for_release(context, made, made.precisions)
    with context.store.reading() as session:
        goes_back = base.on_trial and stored_models.was_released(session, made.backbone)
        made.missing = _missing(session, context, base)
    drop = gate.lost_on_hold_out(context, current, kept)
    if drop is not None and not (goes_back or is_move or must_pass()):
        why = gate.note(context, drop)
        if base.on_trial:  # it is expected to fail sometimes, so that is not an incident
            return candidates.drop(context, current, why, Ending.HELD_BACK)
        return Rejection(why, drop, ending=Ending.HELD_BACK)
    settings = candidates.with_new_settings(context) if is_move else nullcontext()
    with settings, releasing(context, made, kept) as session:
        stages.retire(session, version=base.version)
        if is_move:
            candidates.complete_move(session, context, made.version)
        if made.held_out == base.held_out:
            scores.renumber(session, base, made.version)
        if scores.needs_test(context, made):
            own = next((file for file in kept if file.precision == made.rung), None)
            scores.record_test(session, context, made, own)
        if made.is_top:
            _outdate_unused(session, context, made)
            if goes_back:
                ratings.set_baseline(session, made.version)
        candidates.forget_others(session)
        decisions.offer_rungs(session, context, current.number, made)
    return None


def adopt(context: JobContext, current: Round, made: Model, base: Model, files: Collection[ModelFile]) -> None:
    """VALIDATING → COMMITTED on a leaf: offer devices the root's version, with the root's files and scores."""
    _prepare_release(made, context.job)
    made.missing = {}
    with releasing(context, made, files) as session:
        stages.retire(session, version=base.version)
        scores.store_for(session, made.backbone, made.scores)
        candidates.forget_others(session)
        decisions.offer_rungs(session, context, current.number, made)


def _prepare_release(made: Model, job: Job) -> None:
    """Give a version the precisions that devices may run it at. Only a candidate counts as approved."""
    made.precisions = job.top_precisions if made.is_top else [made.rung]
    made.is_approved = False


def _missing(session: JobSession, context: JobContext, base: Model) -> dict[str, int]:
    """Return the pictures that a version's successor lacks, although the fleet has learned them."""
    before = versions.released(session).get(base.rung)
    carried = wanted_sums.still_missing(session, before, base.backbone) if before else {}
    return carried | wanted_sums.of_absent(session, context, base) if base.on_trial else carried


def _outdate_unused(session: JobSession, context: JobContext, top: Model) -> None:
    """Take rungs out of use that nobody needs, since they do not learn the top rung's new pictures.

    A request to make a rung once ends when it has been made, and the pictures have changed since.
    """
    lower = (row for row in versions.released(session).values() if not row.is_top)
    in_use = [row for row in lower if ladder.is_in_use(session, row)]
    if not in_use:
        return
    exported = (row for row in in_use if row.rung in requests.requested_once(session))
    requests.fulfil(session, [row.rung for row in exported if status.assess_version(session, row).is_stale])
    wanted = ladder.in_demand(session, context)
    for row in in_use:
        if row.rung not in wanted:
            scores.store_for(session, row.backbone, {})
            collected_sums.delete_overtaken(session, row, top)
