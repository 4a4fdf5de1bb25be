"""A round of training outlasts the round that began it.

When other work is due, the open round ends as paused, and its devices go on training. A later round with the same
`first_round` merges their updates, or asks other devices if they have all gone away.
"""

from dataclasses import replace

import msgpack

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler import ladder, training_budget
from bitfleet.aggregator.scheduler.tasks import cancel, offer_of, planning, was_put_off
from bitfleet.aggregator.scheduler.tasks.planning import terms_of
from bitfleet.aggregator.scheduler.tasks.view import Rejection
from bitfleet.aggregator.storage.job_state import stored_devices, stored_rounds, stored_tasks
from bitfleet.aggregator.storage.job_state.stored_tasks import OpenTask
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, Device, Model, Round, RoundCode, RoundState, Task
from bitfleet.aggregator.transport.leaves.messages import TrainingProgress
from bitfleet.protocol.wire.messages import Status
from bitfleet.protocol.wire.schema import to_map


def newest(session: JobSession) -> Round | None:
    return next(iter(stored_rounds.newest_tuning(session, 1)), None)


@once_per_reading
def under_way(session: JobSession) -> Round | None:
    """Return the training round that is open or paused, unless its result would be of no use."""
    row = newest(session)
    if row is None or (row.state in FINISHED and row.ending != Ending.PAUSED):
        return None
    return row if is_of_use(session, row) else None


def held_s(context: JobContext, row: Round | None) -> float:
    """Return how much longer training waits, because an operator has aborted this round."""
    if row is None or row.state is not RoundState.ABORTED or row.deadline_at <= (row.closed_at or 0.0):
        return 0.0
    now = context.fleet.clock()
    return row.deadline_at - now if now < row.deadline_at <= now + context.job.extension_s else 0.0


def must_stop(session: JobSession, context: JobContext, row: Round) -> bool:
    """Whether a round's devices stop: it was aborted, nobody needs its rung, or the fleet's energy is used up."""
    if held_s(context, row) or not training_budget.fleet_left_j(session, context):
        return True
    return not _is_wanted(session, context, row)


def _is_wanted(session: JobSession, context: JobContext, row: Round) -> bool:
    return terms_of(row).rung in ladder.to_train(session, context)


def is_of_use(session: JobSession, row: Round) -> bool:
    """Whether a training round still starts from the rung's newest layers, and none of them is withdrawn."""
    base = session.get_one(Model, row.base_version)
    withdrawn = stored_rounds.withdrawn_tuning(session)
    if not withdrawn.isdisjoint([row.number, terms_of(row).first_round, *base.trained_in]):
        return False
    if not base.released:
        return base.on_trial
    in_use = versions.released(session).get(base.rung)
    has_candidate = any(candidate.rung == base.rung for candidate in versions.candidates(session))
    return in_use is not None and in_use.backbone == base.backbone and not has_candidate


def accepting(session: JobSession) -> set[int]:
    """Return the training rounds whose updates can still be merged."""
    current = under_way(session)
    if current is None or current.state in {RoundState.MERGING, RoundState.VALIDATING, RoundState.COMMITTED}:
        return set()
    return set(stored_rounds.with_pauses(session, current))


def progress(session: JobSession, context: JobContext, row: Round) -> TrainingProgress:
    """Count this aggregator's devices in a round of training, and the updates that leaves have submitted for it.

    A device that has just gone offline still counts as working, so that a restart does not waste its training.
    """
    rounds = stored_rounds.with_pauses(session, row)
    training = stored_tasks.owing_devices(session, rounds)
    working = sum(_is_working(context, name, status) for name, status, _ in training)
    return TrainingProgress(
        first_round=terms_of(row).first_round,
        updates=stored_tasks.count_unmerged(session, rounds),
        working=working,
        away=len(training) - working,
        can_pause=bool(terms_of(row).first_round) and all(in_background for _, _, in_background in training),
        was_put_off=not working and was_put_off(session, rounds),
    )


def _is_working(context: JobContext, device: str, status: str) -> bool:
    if status == Status.OFFLINE.value:
        return context.fleet.presence.grace_left_s(device) > 0
    return status == Status.ONLINE.value


def at_leaves(context: JobContext, row: Round) -> dict[str, TrainingProgress]:
    """Return what the online leaves report of a round of training."""
    ladders = context.leaf_ladders()
    first = terms_of(row).first_round
    return {name: each.training for name, each in ladders.items() if first and each.training.first_round == first}


def in_fleet(session: JobSession, context: JobContext, row: Round) -> TrainingProgress:
    """Add up `progress` and `at_leaves`. A leaf that has yet to submit or report anything counts as away."""
    reports = at_leaves(context, row)
    answered = {submitted.leaf for submitted in stored_tasks.leaf_sums(session, (row.number,))}
    silent = terms_of(row).leaves.keys() - reports.keys() - answered
    is_heard = not any(map(context.fleet.peers.is_there, silent))
    parts = [progress(session, context, row), *reports.values()]
    return TrainingProgress(
        first_round=terms_of(row).first_round,
        updates=sum(each.updates for each in parts),
        working=sum(each.working for each in parts),
        away=sum(each.away for each in parts) + len(silent),
        can_pause=is_heard and all(each.can_pause for each in parts),
        was_put_off=any(each.was_put_off for each in parts),
    )


def offer_again(session: JobSession, context: JobContext, device: Device) -> None:
    """Repeat a paused round's offer to a device that has reconnected."""
    tasks = [task for task in stored_tasks.open_tasks(session, device.id) if task.ending == Ending.PAUSED]
    current = under_way(session) if tasks else None
    wanted = stored_rounds.with_pauses(session, current) if current else ()
    for task in tasks:
        if task.round in wanted:
            planning.offer(session, context, session.get_one(Task, task.id), context.job.deadline_s, awaited=False)


def end_energy_pauses(context: JobContext, row: Round) -> None:
    """Once a round has an update, ask the devices that are saving up energy for it to send what they have."""
    with context.store.reading() as session:
        rounds = stored_rounds.with_pauses(session, row)
        tasks = [task.id for task in stored_tasks.saving_energy(session, rounds) if not offer_of(task).may_wait]
        if not (tasks and stored_tasks.count_unmerged(session, rounds)):
            return
    with context.store.transaction() as session:
        for task in (session.get_one(Task, each) for each in tasks):
            task.offer = msgpack.packb(to_map(replace(offer_of(task), may_wait=True)))
            left_s = task.offered_at + context.job.deadline_s - context.fleet.clock()
            planning.offer(session, context, task, max(left_s, 1.0), awaited=False)


def settle(context: JobContext) -> None:
    """Between rounds, cancel unwanted tasks, and end a paused round that has nothing."""
    if current := cancel_unwanted(context):
        _end_if_empty(context, current)


def cancel_unwanted(context: JobContext) -> Round | None:
    """Cancel training that is overdue or no longer needed. Return the round that is still under way."""
    with context.store.reading() as session:
        current = under_way(session)
        wanted = stored_rounds.with_pauses(session, current) if current else ()
        tuning = (task for task in stored_tasks.open_tasks(session) if task.kind == RoundCode.TUNE)
        tasks = [task.id for task in tuning if task.round not in wanted or _is_overdue(session, context, task)]
        unwanted_rounds = stored_tasks.tuning_with_leaf_sums(session).difference(wanted)
    if tasks or unwanted_rounds:
        with context.store.transaction() as session:
            cancel(session, context.fleet, Task.id.in_(tasks))
            stored_tasks.discard_leaf_sums(session, unwanted_rounds)
    if current is not None:
        end_energy_pauses(context, current)
    return current


def _is_overdue(session: JobSession, context: JobContext, task: OpenTask) -> bool:
    is_old = task.offered_at < context.fleet.clock() - context.job.deadline_s
    return is_old and task.device in session.once(stored_devices.online_members)


def _end_if_empty(context: JobContext, paused: Round) -> None:
    with context.store.reading() as session:
        found = in_fleet(session, context, paused)
        is_wanted = _is_wanted(session, context, paused)
    if found.updates or found.working:
        return
    if not is_wanted:  # it would keep other rungs from training until its devices are back
        rung = context.job.rung_name(terms_of(paused).rung)
        end(context, paused, Ending.SUPERSEDED, f"no device needed {rung} any more")
    elif not found.away:
        why = without_updates(found)
        end(context, paused, why.ending, why.note)


def without_updates(found: TrainingProgress) -> Rejection:
    """Say why a round of training ends with nothing to merge."""
    if found.was_put_off:
        return Rejection("fine-tuning was stopped to save energy", ending=Ending.SUPERSEDED)
    return Rejection("no device has sent an update")


def end(context: JobContext, paused: Round, ending: Ending, note: str) -> None:
    """Change why a paused round has ended."""
    with context.store.transaction() as session:
        row = session.get_one(Round, paused.number)
        row.ending = ending
        row.note = note
        row.closed_at = context.fleet.clock()
    context.newest_round = None  # it may be this one
