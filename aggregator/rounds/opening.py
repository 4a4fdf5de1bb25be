"""Open a round: select its devices and send their offers."""

import logging
from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Final

from sqlalchemy.orm import Session

from aggregator import classes, devices
from aggregator.context import JobContext
from aggregator.leaves.messages import RootRound
from aggregator.merge import MAX_UPDATES
from aggregator.models import versions
from aggregator.privacy import accountant
from aggregator.rates.base import BudgetError
from aggregator.rounds import (
    adaptive_rates,
    leaf_sums,
    masked_solving,
    masking,
    planning,
    quarantine,
    retention,
    rungs,
    scoring,
    selection,
    solving,
    trials,
    tuning,
)
from aggregator.rounds.masking import Masking
from aggregator.rounds.moves import ACCEPTING, FAILED, announce_state, committed, move
from aggregator.rounds.planning import Coding, remaining_s, tasks_of
from aggregator.rounds.rungs import Action, Step
from aggregator.rounds.selection import History
from aggregator.storage import history
from aggregator.storage.store import JobSession
from aggregator.storage.tables import CALIBRATION, FINISHED, Model, Pause, Round, RoundState, Task
from protocol.rungs import precision_of

OF_ROOT: Final = 0.9
"""The fraction of the root's remaining time that a leaf spends collecting. The rest is for submitting its sum."""

log = logging.getLogger(__name__)


def plan(context: JobContext, last: Round | None, given: RootRound | None = None) -> bool:
    """Open the next round if it is due and there are enough devices. A leaf opens the `given` round of its root."""
    number = given.number if given else 1 if last is None else last.number + 1
    quarantine.release_expired(context)
    retention.tidy(context, last)
    with context.store.reading() as session:
        if session.get(Pause, ()) or planning.has_ended(context.job, last):
            return False
        if not given and (_resting(context, last) or not _enough_are_there(session, context, last)):
            context.waits_for = ""
            return False
        if context.fleet.space.is_short() or context.fleet.presence.is_settling or planning.resumes_at(context):
            return False
    classes.settle(context)
    with context.store.reading() as session:
        known, leaves = selection.histories(session, number), leaf_sums.asked(session, context)
        if context.job.solves:
            step = _step_of_ladder(session, context, number, len(leaves))
        else:
            step = _step_of_training(session, context, number, known, sum(leaves.values()))
        if step is None or masking.absent(session, context.job):
            return False
        masks = Masking.begin(session, context.job, len(step.devices))
    if step.action is Action.MAKE:
        trials.make_rung(context, number, step.model, step.rung)
        return True
    current = Round(number=number, state=RoundState.PLANNED, base_version=step.model.version, masks=masks.to_store())
    return _open(context, current, step, masks, known, leaves, given)


def _open(
    context: JobContext,
    current: Round,
    step: Step,
    masks: Masking,
    known: Mapping[str, History],
    leaves: Mapping[str, int],
    given: RootRound | None,
) -> bool:
    """Store a round with its tasks. If nothing fits its budget, pause the job instead."""
    try:
        tasks = _tasks(context, current, step, leaves, given)
    except BudgetError as error:
        log.error("round %d is not opened, and the fleet paused: %s", current.number, error)  # noqa: TRY400
        with context.store.transaction() as session:
            session.merge(Pause(job=context.name, because=str(error), since=context.fleet.clock()))
        return False
    masks.add_to(tasks)
    slowest = [device for device in step.devices if planning.trains_everything(context.job, device)] or step.devices
    longest_s = context.job.deadline_s if step.action is Action.TRAIN else solving.WAIT_S
    factor = 0.0 if tuning.is_tuning(current) else context.job.deadline_factor  # earlier rounds were far shorter
    deadline_s = selection.deadline_s(slowest, known, factor, longest_s)
    with context.store.transaction() as session:
        current.opened_at = context.fleet.clock()
        current.deadline_s = min(deadline_s, OF_ROOT * given.left_s) if given else deadline_s
        session.add(current)
        session.flush()
        session.add_all(tasks)
        history.add_offers(session, current.opened_at, tasks)
        announce_state(session, context, current, step.model.version)
    committed(context, current)
    return True


def _tasks(
    context: JobContext, current: Round, step: Step, leaves: Mapping[str, int], given: RootRound | None
) -> list[Task]:
    """Create a round's tasks, and note their terms in the round. Raises BudgetError."""
    job, number, model, invited = context.job, current.number, step.model, step.devices
    current.coding, current.votes, current.note = {}, {}, CALIBRATION if job.calibrates(number) else ""
    if step.action is Action.SCORE:
        current.terms, current.note = {scoring.SCORED: model.backbone}, f"{step.rung} is measured"
        return scoring.tasks(context, number, model, invited)
    if step.action is Action.TRAIN and job.solves:
        lesson = tuning.lesson(context, model, step.rung)
        current.coding = adaptive_rates.decide(context, number, lesson.start, invited, str(precision_of(step.rung)))
        with context.store.reading() as session:
            current.terms = rungs.extent(session)
        current.terms |= lesson.terms(context)
        current.note = f"{step.rung} is trained, round {lesson.step + 1} of {tuning.rounds_of(step.rung)}"
        return lesson.tasks(context, Coding.of(job, number, current.coding), invited, current.terms["learning_rate"])
    with context.store.reading() as session:
        noise = accountant.require_budget(session, job, number)
    if not job.solves:
        current.coding = adaptive_rates.for_version(context, number, model, invited)
    terms = replace(given.terms, leaves={}) if given else planning.terms_of(context, number, model, leaves)
    current.votes, current.terms = asdict(noise) if noise else {}, asdict(terms)
    return planning.make_tasks(context, number, model, invited, Coding.of(job, number, current.coding), noise, terms)


def _step_of_training(
    session: Session, context: JobContext, number: int, known: Mapping[str, History], at_leaves: int
) -> Step | None:
    """Select devices for training. Return None if there are too few, counting those `at_leaves`."""
    at_work = planning.at_work(session, context.job, number)
    invited = [device for device in selection.invited(session, context, number, known) if device.id not in at_work]
    enough = len(invited) + len(at_work) + at_leaves >= context.job.least
    return Step(Action.TRAIN, versions.current(session), devices=invited) if enough else None


def _step_of_ladder(session: JobSession, context: JobContext, number: int, leaves: int) -> Step | None:
    """Solve the top rung if that would change it, or else work on the ladder. `leaves` counts those with new sums."""
    model, ready = versions.current(session), selection.eligible(session, context, number)
    invited = solving.due(session, context, model, ready)[:MAX_UPDATES]
    has_news = solving.has_news(session, context, model, len(invited) + leaves)
    enough = has_news and solving.is_useful(session, context, model, len(invited) + leaves)
    if context.job.helpers:
        invited = solving.at_rest(session, context, model, ready)[:MAX_UPDATES]
        enough = enough and masked_solving.are_enough(session, context, model, len(invited))
    if enough:
        return Step(Action.SOLVE, model, devices=invited)
    step = None if context.fleet.leaves else rungs.next_step(session, context, ready[:MAX_UPDATES])
    if step is None or step.action is not Action.TRAIN:
        return step
    known = selection.histories(session, number)
    return None if has_news else replace(step, devices=selection.among(session, context, number, step.devices, known))


def _enough_are_there(session: Session, context: JobContext, last: Round | None) -> bool:
    """Whether enough devices are online; before the first round, also whether others have stopped joining."""
    there = devices.may_be_available(session, context.fleet.clock()) + leaf_sums.available(session, context)
    return there >= context.job.least and (last is not None or have_gathered(session, context))


def have_gathered(session: Session, context: JobContext) -> bool:
    """Whether no device has joined for a while; the clock may have been set back since."""
    return abs(context.fleet.clock() - devices.newest_joined_at(session)) >= context.job.gather_s


def _resting(context: JobContext, last: Round | None) -> bool:
    """Whether the last round failed and the pause after it is not over."""
    return last is not None and last.state in FAILED and remaining_s(context, last) > 0


def outdated(context: JobContext, current: Round) -> str:
    """Say why an open round cannot continue with the current settings. Empty if it can."""
    job = context.job
    if _is_of_earlier_release(context, current):
        return "this release trains layers in another way"
    if current.state not in ACCEPTING | {RoundState.PLANNED}:
        return ""
    if bool(job.private) != bool(current.votes) or job.helpers != tuple(
        each.name for each in Masking.of(current.masks).helpers
    ):
        return "the settings for privacy changed during the round"
    if current.terms.get("leaves") and current.calibrates != job.calibrates(current.number):
        return "the settings for calibration changed during the round"  # leaves would use the new settings
    return ""


def _is_of_earlier_release(context: JobContext, current: Round) -> bool:
    """Whether an open round trains a backbone at fp32, or solves a classifier for one."""
    if not context.job.solves or current.state in FINISHED | {RoundState.COMMITTED}:
        return False
    if tuning.is_tuning(current):
        return "start" not in current.terms
    if not solving.is_solving(current):
        return False
    with context.store.reading() as session:
        base = session.get_one(Model, current.base_version)
    return not (base.released or base.on_trial)


def offer(context: JobContext, current: Round) -> bool:
    with move(context, RoundState.OFFERED) as (session, _):
        for task in tasks_of(session, current.number):
            planning.offer(session, context, task, current.deadline_s, awaited=True)
    return True
