"""Ask the policy what a pretrained fleet does next, and turn its answer into a round."""

from functools import partial
from typing import Final, assert_never

from aggregator.context import JobContext
from aggregator.models import backbone, ladder, quantizing
from aggregator.policy import actions
from aggregator.policy.actions import Action
from aggregator.policy.pretrained import Plan, next_action
from aggregator.rounds import forgetting, ladder_state
from aggregator.rounds.kinds import paused_training, score, shared_layers, solve, trials, tune
from aggregator.rounds.kinds.base import Due, Occasion, Step
from aggregator.rounds.kinds.score import SCORE
from aggregator.rounds.kinds.solve import SOLVE
from aggregator.rounds.kinds.tune import TUNE
from aggregator.storage.tables import Model, Round, RoundCode
from protocol.model.rungs import parse_rung

TURN_S: Final = 10.0
"""How long a round of sums or scores may keep other work waiting. Answers that come later count too."""


def has_ladder(context: JobContext) -> bool:
    """Whether the policy decides on a job's rounds. Masked sums have only one rung, and a leaf follows its root."""
    return context.job.solves and not context.job.helpers and context.fleet.root is None


def settle(context: JobContext) -> None:
    """Bring the stored state up to date with what leaves and devices have done since the last round."""
    forgetting.follow_leaves(context)
    paused_training.settle(context)


def due(now: Occasion) -> Due | None:
    action = _plan(now, trains=True).action
    return None if action is None else _carry_out(now, action)


def must_yield(now: Occasion, current: Round) -> bool:
    """Whether an open round stops waiting for its devices, because other work is due."""
    if not has_ladder(now.context):
        return False
    if current.kind == RoundCode.TUNE:
        can_pause = paused_training.in_fleet(now.session, now.context, current).can_pause
        return can_pause and _plan(now, trains=False).action is not None
    base = now.session.get_one(Model, current.base_version)
    brings_labels = current.kind == RoundCode.SOLVE and ladder.carries_labels(base)
    if brings_labels or abs(now.context.fleet.clock() - current.opened_at) < TURN_S:
        return False
    action = _plan(now, trains=False).action
    return isinstance(action, actions.Solve) and (action.version != base.version or current.kind == RoundCode.SCORE)


def _plan(now: Occasion, *, trains: bool) -> Plan:
    plan = next_action(ladder_state.read(now, trains=trains), trains=trains)
    now.context.waits = plan.waits
    for rung in plan.to_quantize:
        origin = backbone.origin(now.session)
        damaged = backbone.quantized(now.session, origin.backbone).get(rung, "")
        source = origin.digest if damaged else backbone.integers_of(now.session, origin)
        quantizing.request(now.context, origin.backbone, source, rung, expected=damaged)
    return plan


def _carry_out(now: Occasion, action: Action) -> Due:
    rung = parse_rung(action.rung)
    if isinstance(action, actions.MakeRung):
        return partial(trials.make_rung, now.context, now.number, rung)
    if isinstance(action, actions.ShareLayers):
        return partial(shared_layers.put_on_trial, now.context, now.number, rung)
    base = now.session.get_one(Model, action.version)
    match action:
        case actions.Solve():
            return Step(SOLVE, base, SOLVE.devices_for(now, base), solve.leaves_for(now, base), rung)
        case actions.Measure():
            return Step(SCORE, base, SCORE.devices_for(now, base), score.leaves_for(now, base), rung)
        case actions.Train():
            paused = paused_training.under_way(now.session)
            return Step(TUNE, base, TUNE.devices_for(now, base), tune.leaves_for(now, rung), rung, paused)
        case actions.Merge():
            paused = paused_training.under_way(now.session)
            assert paused is not None, "the snapshot has it"
            reports = paused_training.at_leaves(now.context, paused)
            leaves = {name: each.updates for name, each in reports.items() if each.updates}
            return Step(TUNE, base, (), leaves, rung, paused, only_merges=True)
        case _:
            assert_never(action)
