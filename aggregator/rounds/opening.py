"""Open a round: select its devices and send their offers."""

import logging
import time
from dataclasses import asdict, replace
from functools import partial
from typing import Final

from bitfleet.aggregator import devices
from bitfleet.aggregator import draft as draft_module
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.planner import selection
from bitfleet.aggregator.planner.bits.policy import BudgetError
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.rounds import eligibility, kinds, leaves, masked, schedulers
from bitfleet.aggregator.rounds.masked import Masking
from bitfleet.aggregator.rounds.moves import ACCEPTING, move
from bitfleet.aggregator.scheduler import quarantine, tasks, trainers
from bitfleet.aggregator.scheduler.tasks import (
    announce_state,
    committed,
    make_tasks,
    post_offer,
    remaining_s,
    tasks_of,
    trains_everything,
)
from bitfleet.aggregator.scheduler.view import FleetView, Step
from bitfleet.aggregator.storage import history, stored_devices
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, Model, Pause, Round, RoundCode, RoundState
from bitfleet.aggregator.transport.leaves.client import RootClient
from bitfleet.aggregator.transport.leaves.messages import RootRound, RoundTerms

OF_ROOT: Final = 0.9
"""The fraction of the root's remaining time that a leaf spends collecting. The rest is for submitting its sum."""

log = logging.getLogger(__name__)


def plan(context: JobContext, last: Round | None, given: RootRound | None = None) -> bool:
    """Open the next round if it is due and there are enough devices. A leaf opens the `given` round of its root.

    A large round takes several calls, which all return True.
    """
    number = given.number if given else 1 if last is None else last.number + 1
    began_s = time.thread_time()
    draft = context.draft
    context.draft = None
    quarantine.release_expired(context)
    with context.store.reading() as session:
        if tasks.why_held(session, context, last):
            return False
        if not given and (_resting(context, last) or not _enough_are_there(session, context, number, last)):
            context.waits = ()
            return False
        is_large = bool(context.job.rungs) and stored_devices.count_members(session) > devices.PORTION
    if schedulers.of(context).prepare(context):
        return True
    if draft is None or draft.number != number:
        draft = draft_module.Draft(number, is_large)
    try:
        with draft_module.working_on(draft, context.fleet.monotonic(), time.thread_time() - began_s):
            draft_module.end_turn_if_long(after="the preparation")
            return _begin_due_work(context, number, given)
    except draft_module.NextTurn:
        context.draft = draft
        return True


def _begin_due_work(context: JobContext, number: int, given: RootRound | None) -> bool:
    with context.store.reading() as session:
        view = eligibility.fleet_view(session, context, number)
        step = _given(view, given) if given and given.terms.ladder else schedulers.of(context).due(view)
        if step is None or masked.absent(session, context.job):
            return False
        if isinstance(step, Step):
            draft_module.end_turn_if_long(after="the devices")
            kind = kinds.of_step(context.job, step)
            masks = Masking.begin(session, context.job, kind.lanes(session, context.job, len(step.devices)))
            slowest = [device for device in step.devices if trains_everything(context.job, device)] or step.devices
            deadline_s = selection.deadline_s(slowest, view.histories, *kind.deadline(context.job))
    if not isinstance(step, Step):
        step()
        return True
    current = Round(number=number, state=RoundState.PLANNED, base_version=step.model.version, note="")
    current.kind = kind.name
    current.masks = masks.to_store()
    current.coding = {}
    current.votes = {}
    current.deadline_s = min(deadline_s, OF_ROOT * given.left_s) if given else deadline_s
    current.terms = asdict(replace(given.terms, leaves={}) if given else _terms(context, number, step))
    return _open(context, current, step)


def _terms(context: JobContext, number: int, step: Step) -> RoundTerms:
    """They are found again if the step or its devices have changed since the last turn."""
    task = step.kind, step.model.version, step.paused and step.paused.number, step.is_turning, step.run
    question = task, *step.leaves.items(), *(row.id for row in step.devices)
    find = partial(kinds.of_step(context.job, step).terms, context, number, step)
    terms = draft_module.once(question, find)
    if terms.start and terms.start not in context.fleet.blobs and draft_module.forget(question):
        terms = find()  # no row refers to that file yet, so a clean-up between two turns removes it
    draft_module.end_turn_if_long(after="the terms")
    return terms


def _given(view: FleetView, given: RootRound) -> Step | None:
    """Return a leaf's part in a round that its root has opened on the ladder."""
    kind = kinds.of_ladder(given.terms)
    rung = given.terms.rung or TOP_RUNG
    if given.trial is not None:
        base = view.session.get(Model, given.trial.number)
    else:
        base = versions.released(view.session).get(rung)
    if base is None:
        return None
    most = given.terms.leaves[RootClient.of(view.context.fleet.peers).name] if kind.is_sampled else None
    invited = () if given.terms.only_merges else kind.devices_for(view, base)[:most]
    return Step(kind.name, base, invited, rung=rung)


def _open(context: JobContext, current: Round, step: Step) -> bool:
    """Store a round with its tasks. If nothing fits its budget, pause the job instead."""
    kind = kinds.of_step(context.job, step)
    try:
        kind.prepare(context, current, step)
    except BudgetError as error:
        log.error("round %d is not opened, and the fleet paused: %s", current.number, error)  # noqa: TRY400
        with context.store.transaction() as session:
            session.merge(Pause(job=context.name, because=str(error), since=context.fleet.clock()))
        return False
    tasks = make_tasks(context, current, kind.work_for(context, current, step.model, step.devices))
    Masking.of(current.masks).add_to(tasks)
    with context.store.transaction() as session:
        if step.left_out is not None:
            trainers.record_left_out(session, step.rung, step.left_out)
        current.opened_at = context.fleet.clock()
        session.add(current)
        if kind.name == RoundCode.TUNE or (step.model.on_trial and step.model.trained):
            history.begin_totals(session, context.name, current.number)
        session.flush()
        session.add_all(tasks)
        history.add_offers(session, current.opened_at, tasks)
        announce_state(session, context, current, step.model.version)
    committed(context, current)
    return True


def _enough_are_there(session: JobSession, context: JobContext, number: int, last: Round | None) -> bool:
    """Whether enough devices are online; before the first round, also whether others have stopped joining."""
    if not schedulers.of(context).needs_devices(session):
        return True
    at_leaves = leaves.available(eligibility.fleet_view(session, context, number))
    there = devices.may_be_available(session, context.fleet.clock(), context.job.least) + at_leaves
    return there >= context.job.least and (last is not None or have_gathered(session, context))


def have_gathered(session: JobSession, context: JobContext) -> bool:
    """Whether no other device is expected, or none has joined for a while; the clock may have been set back since."""
    now = context.fleet.clock()
    if abs(now - devices.newest_joined_at(session)) >= context.job.gather_s:
        return True
    return context.fleet.peers.is_alone and not devices.are_more_expected(session, now)


def _resting(context: JobContext, last: Round | None) -> bool:
    return last is not None and tasks.rests_after(last) and remaining_s(context, last) > 0


def outdated(context: JobContext, current: Round) -> str:
    """Say why an open round cannot continue with the current settings. Empty if it can."""
    if current.state in FINISHED | {RoundState.COMMITTED}:
        return ""
    job = context.job
    helpers = tuple(each.name for each in Masking.of(current.masks).helpers)
    is_open = current.state in ACCEPTING | {RoundState.PLANNED}
    if is_open and (bool(job.private) != bool(current.votes) or job.helpers != helpers):
        return "the settings for privacy changed during the round"
    return kinds.of_round(current).outdated(context, current) or schedulers.of(context).outdated(context, current)


def offer(context: JobContext, current: Round) -> bool:
    with move(context, RoundState.OFFERED) as (session, _):
        for task in tasks_of(session, current.number):
            post_offer(session, context, task, current.deadline_s, awaited=True)
    return True
