"""Ask the planner what a pretrained fleet does next, and turn its answer into a round."""

from functools import partial
from typing import Final, NamedTuple, Self, assert_never

from bitfleet.aggregator import draft
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import backbone, quantizing, versions
from bitfleet.aggregator.planner import next_work
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.next_work import Action, Plan, next_action, reasons
from bitfleet.aggregator.scheduler import decisions, ladder, snapshot, trainers
from bitfleet.aggregator.scheduler.ladder import (
    candidates,
    few_bits,
    forgetting,
    next_network,
    requests,
    shared_layers,
    wanted_scores,
)
from bitfleet.aggregator.scheduler.ladder.sums import wanted_flips, wanted_sums
from bitfleet.aggregator.scheduler.ladder.training import paused_training
from bitfleet.aggregator.scheduler.tasks.planning import terms_of
from bitfleet.aggregator.scheduler.tasks.view import Due, FleetView, Step
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model, Round, RoundCode

TURN_S: Final = 10.0
"""How long a round of sums or scores may keep other work waiting. Answers that come later count too."""
_MAKERS: Final = {
    next_work.MakeRung: candidates.make_rung,
    next_work.ShareLayers: shared_layers.make_candidate,
    next_work.Derive: few_bits.derive,
}


class _Standing(NamedTuple):
    """The versions and the paused round that an action may refer to. The planner is asked again if they change."""

    versions: tuple[int, ...]
    paused: int | None

    @classmethod
    def of(cls, session: JobSession) -> Self:
        rows = (*versions.released(session).values(), *versions.candidates(session))
        paused = paused_training.under_way(session)
        return cls(tuple(row.version for row in rows), paused.number if paused else None)


def settle(context: JobContext) -> None:
    """Bring the stored state up to date with what leaves and devices have done since the last round."""
    forgetting.follow_leaves(context)
    paused_training.settle(context)
    wanted_flips.settle(context)
    requests.end_failed(context)
    if context.has_new_scores:
        _follow_new_scores(context)


def _follow_new_scores(context: JobContext) -> None:
    with context.store.reading() as session:
        if any(wanted_scores.evaluating(session, context, row) for row in versions.released(session).values()):
            return
    with context.store.transaction() as session:
        decisions.offer_rungs(session, context)
    context.has_new_scores = False


def prepare_masked_move(view: FleetView) -> Due | None:
    """Make the candidate of the next network for a job with masked sums, which has no planner."""
    move = view.context.move
    if move is None or next_network.candidate(view.session):
        return None
    if TOP_RUNG in backbone.quantized(view.session, move.backbone):
        return _carry_out(view, next_work.MakeRung(TOP_RUNG))
    _quantize(view, TOP_RUNG)
    return None


def due(view: FleetView) -> Due | None:
    standing = _Standing.of(view.session)
    found = _due_for(view, standing)
    if _lacks_devices(view, found) and draft.forget(standing):
        snapshot.forget_work()
        return _due_for(view, standing)
    return found


def _due_for(view: FleetView, standing: _Standing) -> Due | None:
    action = draft.once(standing, lambda: _plan(view, trains=True).action)
    if action is None:
        return None
    draft.end_turn_if_long(after="the action")
    return _carry_out(view, action)


def _lacks_devices(view: FleetView, found: Due | None) -> bool:
    """Devices may have left since an earlier turn chose the action. Stored sums and updates need none."""
    if not isinstance(found, Step) or found.only_merges or (found.kind == RoundCode.SOLVE and not found.is_turning):
        return False
    least = view.context.job.least if found.kind == RoundCode.TUNE else 1
    return len(found.devices) + sum(found.leaves.values()) < least


def must_yield(view: FleetView, current: Round) -> bool:
    """Whether an open round stops waiting for its devices, because other work is due."""
    if current.kind == RoundCode.TUNE:
        can_pause = paused_training.in_fleet(view.session, view.context, current).can_pause
        return can_pause and _plan(view, trains=False).action is not None
    if terms_of(current).is_turning:
        return _plan(view, trains=False).action is not None
    base = view.session.get_one(Model, current.base_version)
    brings_labels = current.kind == RoundCode.SOLVE and ladder.carries_labels(base)
    if brings_labels or abs(view.context.fleet.clock() - current.opened_at) < TURN_S:
        return False
    plan = _plan(view, trains=False)
    if isinstance(plan.action, next_work.Solve):
        return plan.action.version != base.version or current.kind == RoundCode.SCORE
    return plan.action is not None and plan.action.rung in plan.awaited and base.rung not in plan.awaited


def _plan(view: FleetView, *, trains: bool) -> Plan:
    fleet = snapshot.read_work(view, trains=trains)
    plan = next_action(fleet, trains=trains)
    view.context.waits = plan.waits
    if trains:
        view.context.reasons = reasons(fleet)
    for rung in plan.to_quantize:
        _quantize(view, rung)
    return plan


def _quantize(view: FleetView, rung: str) -> None:
    if teacher := few_bits.untried_teacher(view.session, view.context.job, rung):
        source = backbone.integers_of(view.session, teacher)
        quantizing.request(view.context, teacher.backbone, source, rung, is_teacher=True)
        return
    origin = next_network.origin_for(view.session, rung)
    damaged = backbone.quantized(view.session, origin.backbone).get(rung, "")
    source = origin.digest if damaged or rung == TOP_RUNG else backbone.integers_of(view.session, origin)
    quantizing.request(view.context, origin.backbone, source, rung, expected=damaged)


def _carry_out(view: FleetView, action: Action) -> Due:
    rung = action.rung
    if isinstance(action, next_work.MakeRung | next_work.ShareLayers | next_work.Derive):
        return partial(_MAKERS[type(action)], view.context, view.number, rung)
    base = view.session.get_one(Model, action.version)
    match action:
        case next_work.Solve():
            leaves = wanted_sums.leaves_for(view, base)
            return Step(RoundCode.SOLVE, base, wanted_sums.senders(view, base), leaves, rung)
        case next_work.TurnPictures():
            return Step(RoundCode.SOLVE, base, wanted_sums.turners(view, base), rung=rung, is_turning=True)
        case next_work.Measure():
            leaves = wanted_scores.leaves_for(view, base)
            return Step(RoundCode.SCORE, base, wanted_scores.scorers(view, base), leaves, rung)
        case next_work.Train():
            paused = paused_training.under_way(view.session)
            team = trainers.current_team(view, rung)
            rows = view.select(team.devices)
            return Step(RoundCode.TUNE, base, rows, team.leaves, rung, paused, left_out=team.left_out, run=action.run)
        case next_work.Merge():
            paused = paused_training.under_way(view.session)
            assert paused is not None, "the snapshot has it"
            reports = paused_training.at_leaves(view.context, paused)
            leaves = {name: each.updates for name, each in reports.items() if each.updates}
            return Step(RoundCode.TUNE, base, (), leaves, rung, paused, only_merges=True)
        case _:
            assert_never(action)
