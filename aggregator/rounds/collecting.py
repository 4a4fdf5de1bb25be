"""Collect a round's updates: deadlines, and retries when too few arrive."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from sqlalchemy import bindparam, distinct, func, select, update

from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.rounds import absence, eligibility, kinds, schedulers
from bitfleet.aggregator.rounds.failing import abort
from bitfleet.aggregator.rounds.kinds.base import Tally
from bitfleet.aggregator.rounds.moves import move
from bitfleet.aggregator.rounds.paths import direct, leaves, masked
from bitfleet.aggregator.rounds.paths.masked import Masking
from bitfleet.aggregator.scheduler import energy_ledger
from bitfleet.aggregator.scheduler.ladder import fine_tuning
from bitfleet.aggregator.scheduler.tasks import (
    at_work,
    make_tasks,
    mark_missed,
    offer_of,
    post_offer,
    remaining_s,
    resumes_at,
    tasks_of,
)
from bitfleet.aggregator.scheduler.view import Rejection, read_histories, select_among
from bitfleet.aggregator.storage import history, outbox
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.job_state.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model, Round, RoundCode, RoundState, Task, TaskState, Update
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES, chunk_at, chunk_count

SHORTEST_REST_S: Final = 5.0
"""The minimum delay before devices get another offer."""

_COUNTS: Final = select(
    func.count(distinct(Task.device)).filter(Task.state != TaskState.MISSED),
    func.count().filter(Task.state == TaskState.ACCEPTED),
    func.count().filter(Task.state.in_(OPEN_TASKS)),
).where(Task.round == bindparam("number"))


def collect(context: JobContext, current: Round) -> bool:
    """OFFERED → COLLECTING once the broker has every offer; starts the deadline and the broadcast."""
    with context.store.reading() as session:
        if outbox.waiting(session, current.number):
            return False
    with move(context, RoundState.COLLECTING) as (session, moved):
        moved.deadline_at = context.fleet.clock() + current.deadline_s
        tasks = [task for task in tasks_of(session, current.number) if task.state in OPEN_TASKS]
        energy_ledger.book_broadcast(session, context.job, current.number, tasks, context.fleet.clock())
    _broadcast(context.fleet, tasks)
    return True


def _broadcast(fleet: FleetContext, tasks: Iterable[Task]) -> None:
    """Broadcast, in chunks, each base model that several devices need.

    QoS 0 is enough: devices know the digest and size from the offer, and download missing parts over HTTP.
    """
    offers = [offer_of(task) for task in tasks]
    for precision, digest in sorted({(offer.precision, offer.newest.digest) for offer in offers if offer.broadcast}):
        try:
            payload = fleet.blobs.get(digest.hex())
        except BlobError:
            continue  # the HTTP download will report the error
        for piece in range(chunk_count(len(payload), DEFAULT_CHUNK_BYTES)):
            topic = fleet.topics.model(precision, digest, piece)
            fleet.broadcast(topic, chunk_at(payload, DEFAULT_CHUNK_BYTES, piece))


def _tally(session: JobSession, context: JobContext, current: Round) -> Tally:
    """Count in the database, because this runs after every update and there may be a thousand tasks."""
    job = context.job
    own = Task.round == current.number
    offered, ready, open_ = session.execute(_COUNTS, {"number": current.number}).one()
    of_leaves = leaves.tally(session, context, current)
    matters = open_ and (current.state is RoundState.STARVED or absence.all_offline(session, own))
    gone = len(absence.gone(session, context, own)) if matters else 0
    if busy := at_work(session, job, current.number):
        busy -= absence.gone(session, context, Task.round < current.number)
    if job.buffer or kinds.of_round(current).outlasts:
        ready = session.scalar(select(func.count()).select_from(Update).where(direct.can_merge(job, current))) or 0
    return Tally(
        offered=offered + of_leaves.devices,
        ready=ready + of_leaves.updates,
        open=open_ - gone + of_leaves.awaited,
        gone=gone,
        at_work=len(busy),
        open_leaves=of_leaves.awaited,
        time_is_up=remaining_s(context, current) <= 0 and not absence.progressing(session, context, current),
    )


def close(context: JobContext, current: Round) -> bool:
    """COLLECTING or EXTENDED → the state that the round's kind decides on."""
    if current.kind == RoundCode.TUNE:
        fine_tuning.end_energy_pauses(context, current)
    with context.store.reading() as session:
        view = eligibility.fleet_view(session, context, current.number)
        tally = _tally(session, context, current)
        if tally.is_waiting and schedulers.of(context).must_yield(view, current):
            tally = replace(tally, must_yield=True)
        verdict = kinds.of_round(current).verdict(view, current, tally)
    if isinstance(verdict, Rejection):
        abort(context, verdict.note, verdict.ending)
        return True
    steps = {RoundState.MERGING: _merge_now, RoundState.EXTENDED: _extend, RoundState.STARVED: _starve}
    return verdict is not None and steps[verdict](context, current)


def _merge_now(context: JobContext, current: Round) -> bool:
    """Freeze the set of updates; later ones wait for the next round. Masked updates go to the helpers first."""
    with move(context, RoundState.UNMASKING if current.masks else RoundState.MERGING) as (session, moved):
        taken = update(Update).where(direct.can_merge(context.job, moved)).values(merged=moved.number)
        session.execute(taken, execution_options={"synchronize_session": False})  # no loaded object is affected
        leaves.fix(session, context.job, moved)
        if current.masks:
            masked.ask(session, context, moved)
    return True


def _extend(context: JobContext, current: Round) -> bool:
    with move(context, RoundState.EXTENDED) as (session, moved):
        moved.deadline_at = context.fleet.clock() + context.job.extension_s
        for task in tasks_of(session, current.number):
            if task.state in OPEN_TASKS:
                post_offer(session, context, task, context.job.extension_s, awaited=False)
    return True


def _starve(context: JobContext, current: Round) -> bool:
    """COLLECTING or EXTENDED → STARVED for `extension_s`, or until a device that declined can be asked again."""
    declined = select(Task.device).where(Task.round == current.number, Task.state == TaskState.DECLINED)
    with move(context, RoundState.STARVED) as (session, moved):
        asked_at = session.scalar(select(func.min(Device.retry_at)).where(Device.id.in_(declined)))
        rest_s = context.job.extension_s if asked_at is None else max(asked_at - context.fleet.clock(), SHORTEST_REST_S)
        moved.deadline_at = context.fleet.clock() + min(rest_s, context.job.extension_s)
        absence.note_offline(session, current)
    return True


def offer_rest(context: JobContext, current: Round) -> bool:
    """STARVED → MERGING if enough updates arrived late, or else → OFFERED.

    Substitutes get an offer immediately. After a pause, so do all devices without an update. If no device is available
    by then, those that are gone no longer count towards the quorum.
    """
    job = context.job
    least = current.votes.get("least", 1)
    has_rested = remaining_s(context, current) <= 0
    with context.store.reading() as session:
        tally = _tally(session, context, current)
        at_leaves = leaves.tally(session, context, current).devices
        if tally.ready >= max(least, job.quorum_of(tally.offered)):
            return _merge_now(context, current)
        if resumes_at(context) or context.fleet.presence.is_settling:
            return False
        absent = _to_ask(session, context, current, has_rested=has_rested)
    if absent:
        return _offer_to(context, current, absent, keep_others=not has_rested)
    if not has_rested:
        return False
    if tally.gone and tally.ready >= max(least, job.least, job.quorum_of(tally.offered - tally.gone)):
        return _merge_now(context, current)
    if at_leaves:
        abort(context, "no leaf aggregator has submitted enough updates")
    return bool(at_leaves)


def _to_ask(session: JobSession, context: JobContext, current: Round, *, has_rested: bool) -> list[Device]:
    number = current.number
    ready = (
        eligibility.eligible(session, context, number) if has_rested else absence.substitutes(session, context, current)
    )
    if not ready:
        return []
    served = set(session.scalars(select(Task.device).where(Task.round == number, Task.state == TaskState.ACCEPTED)))
    others = [device for device in ready if device.id not in served]
    asked = select_among(session, context, number, others, read_histories(session, number), len(served))
    return asked[: max(0, Masking.of(current.masks).most_devices - len(served))] if current.masks else asked


def _offer_to(context: JobContext, current: Round, absent: list[Device], *, keep_others: bool) -> bool:
    """STARVED → OFFERED. With `keep_others`, the tasks of devices that are not replaced stay open."""
    with context.store.reading() as session:
        tasks = tasks_of(session, current.number)
        model = session.get_one(Model, current.base_version)
    waiting = {task.device: task.id for task in tasks if task.state in OPEN_TASKS | {TaskState.MISSED}}
    fresh = [device for device in absent if device.id not in waiting]
    kind = kinds.of_round(current)
    made = make_tasks(context, current, kind.work_for(context, current, model, fresh))
    Masking.of(current.masks).add_to(made)
    with move(context, RoundState.OFFERED) as (session, _):
        if not keep_others:
            mark_missed(session, Task.round == current.number)
        else:  # drop one task per substitute, so that the quorum stays the same
            lost = sorted(absence.gone(session, context, Task.round == current.number))
            mark_missed(session, (Task.round == current.number) & Task.device.in_(lost[: len(made)]))
        again = [session.get_one(Task, waiting[device.id]) for device in absent if device.id in waiting]
        session.add_all(made)
        history.add_offers(session, context.fleet.clock(), made)
        for task in [*again, *made]:
            task.state = TaskState.OFFERED
            task.note = ""
            post_offer(session, context, task, current.deadline_s, awaited=True)
    return True
