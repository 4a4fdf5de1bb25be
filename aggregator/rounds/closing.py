"""Close a round: wait for its updates, merge them, and check, export and announce the new version."""

from collections.abc import Callable, Iterable
from dataclasses import asdict, replace
from typing import Final

from sqlalchemy import ColumnElement, bindparam, distinct, func, select, update

from bitfleet.aggregator import devices
from bitfleet.aggregator.background import NotYet
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.merge import MergeError
from bitfleet.aggregator.merge.global_model import ModelError
from bitfleet.aggregator.rounds import eligibility, kinds, leaves, masked, paths, schedulers
from bitfleet.aggregator.rounds.kinds.base import Tally
from bitfleet.aggregator.rounds.masked import Masking
from bitfleet.aggregator.rounds.moves import move
from bitfleet.aggregator.rounds.rollback import abort, begin_withdrawal, fail, roll_back, withdraw_model
from bitfleet.aggregator.scheduler import energy_ledger
from bitfleet.aggregator.scheduler.ladder import fine_tuning
from bitfleet.aggregator.scheduler.tasks import (
    at_work,
    make_tasks,
    mark_missed,
    newest_round,
    offer_of,
    post_offer,
    remaining_s,
    resumes_at,
    tasks_of,
)
from bitfleet.aggregator.scheduler.view import Rejection, read_histories, select_among
from bitfleet.aggregator.storage import columns, history, outbox
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.tables import (
    FINISHED,
    Device,
    Model,
    Round,
    RoundCode,
    RoundState,
    Task,
    TaskState,
    Update,
)
from bitfleet.export.errors import ExportError
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES, chunk_at, chunk_count
from bitfleet.protocol.wire.messages import TELEMETRY_S, Status

# --- devices that went offline during a round, and those that can take their place ---

WENT_OFFLINE: Final = "went offline"
"""The note on a task that a starved round has stopped waiting for."""
STUCK_AFTER_REPORTS: Final = 3
"""A device is stuck if this many reports in a row show no progress."""
_IS_LOST: Final = (Task.state == TaskState.MISSED) | (Task.state.in_(OPEN_TASKS) & (Task.note == WENT_OFFLINE))


def offline_devices(session: JobSession, tasks: ColumnElement[bool]) -> set[str]:
    """Find the offline devices that owe an update for one of these tasks."""
    owing = select(Task.device).where(tasks, Task.state.in_(OPEN_TASKS))
    away = select(Device.id).where(devices.belongs(session), Device.status == Status.OFFLINE.value)
    return set(session.scalars(away.where(Device.id.in_(owing))))


def _gone_devices(session: JobSession, context: JobContext, tasks: ColumnElement[bool]) -> set[str]:
    """Like `offline_devices`, but only those past their grace period. Updates that arrive in time still count."""
    return {name for name in offline_devices(session, tasks) if not context.fleet.presence.grace_left_s(name)}


def _are_all_offline(session: JobSession, tasks: ColumnElement[bool]) -> bool:
    """Whether every device that owes an update is offline. Quick, since it stops at the first that is not."""
    status = select(Device.status).where(Device.id == Task.device).scalar_subquery()
    working = select(Task.id).where(tasks, Task.state.in_(OPEN_TASKS), status != Status.OFFLINE.value)
    return session.scalar(working.limit(1)) is None


def _is_progressing(session: JobSession, context: JobContext, current: Round) -> bool:
    """Whether a round past its deadline goes on, because a device has just reported progress on its task.

    It does so for the job's `deadline_s` at most. A leaf has to keep the deadline of its root.
    """
    now = context.fleet.clock()
    may_go_on = kinds.of_round(current).is_patient and schedulers.of(context).extends_rounds
    if not may_go_on or now - current.opened_at > context.job.deadline_s:
        return False
    has_moved = columns.MOVED_AT > now - STUCK_AFTER_REPORTS * max(TELEMETRY_S, context.fleet.presence.interval_s)
    working = (
        select(Task.id)
        .join(Device, Device.id == Task.device)
        .where(Task.round == current.number, Task.state.in_(OPEN_TASKS))
    )
    working = working.where(columns.TASK == Task.id, has_moved, Device.status == Status.ONLINE.value)
    return session.scalar(working.limit(1)) is not None


def _note_offline(session: JobSession, current: Round) -> None:
    own = Task.round == current.number
    for task in session.scalars(select(Task).where(own, Task.device.in_(offline_devices(session, own)))):
        if task.state in OPEN_TASKS:
            task.note = WENT_OFFLINE


def _has_lost_devices(session: JobSession, current: Round) -> bool:
    """Whether any device in a starved round went offline, was removed or was quarantined."""
    return session.scalar(select(Task.id).where(Task.round == current.number, _IS_LOST).limit(1)) is not None


def is_stalled(session: JobSession, context: JobContext, ready: int) -> bool:
    """Whether a leaf with this many `ready` devices cannot contribute, so that its root should not wait for it."""
    current = newest_round(session)
    if current is None or current.state in FINISHED:
        is_empty = not (ready or devices.may_be_available(session, context.fleet.clock()))
        return is_empty and not context.fleet.presence.is_settling
    return current.state is RoundState.STARVED and _has_lost_devices(session, current)


def _substitutes(session: JobSession, context: JobContext, current: Round) -> list[Device]:
    """List the eligible devices that a starved round has not selected yet, or that have come back."""
    if context.job.per_round and not _has_lost_devices(session, current):
        return []  # a task that fails everywhere would run through the whole fleet without a pause
    asked = select(Task.device).where(Task.round == current.number, ~_IS_LOST)
    others = select(Device).where(devices.are_there(session, context.fleet.clock()), Device.id.not_in(asked))
    rows = session.scalars(others).all()
    excluded = eligibility.excluded(session, context, rows, current.number)
    return [row for row in rows if row.id not in excluded]


# --- collecting: deadlines, and retries when too few updates arrive ---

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
    matters = open_ and (current.state is RoundState.STARVED or _are_all_offline(session, own))
    gone = len(_gone_devices(session, context, own)) if matters else 0
    if busy := at_work(session, job, current.number):
        busy -= _gone_devices(session, context, Task.round < current.number)
    if job.buffer or kinds.of_round(current).outlasts:
        ready = session.scalar(select(func.count()).select_from(Update).where(paths.can_merge(job, current))) or 0
    return Tally(
        offered=offered + of_leaves.devices,
        ready=ready + of_leaves.updates,
        open=open_ - gone + of_leaves.awaited,
        gone=gone,
        at_work=len(busy),
        open_leaves=of_leaves.awaited,
        time_is_up=remaining_s(context, current) <= 0 and not _is_progressing(session, context, current),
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
        taken = update(Update).where(paths.can_merge(context.job, moved)).values(merged=moved.number)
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
        _note_offline(session, current)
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
    ready = eligibility.eligible(session, context, number) if has_rested else _substitutes(session, context, current)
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
            lost = sorted(_gone_devices(session, context, Task.round == current.number))
            mark_missed(session, (Task.round == current.number) & Task.device.in_(lost[: len(made)]))
        again = [session.get_one(Task, waiting[device.id]) for device in absent if device.id in waiting]
        session.add_all(made)
        history.add_offers(session, context.fleet.clock(), made)
        for task in [*again, *made]:
            task.state = TaskState.OFFERED
            task.note = ""
            post_offer(session, context, task, current.deadline_s, awaited=True)
    return True


# --- from the updates to a version ---

UNUSABLE = (BlobError, ModelError, MergeError, RemoteProtocolError)
"""The errors of adding up what a round has collected."""


def merge(context: JobContext, current: Round) -> bool:
    """MERGING → VALIDATING: add up what the round has collected, and make a candidate of it."""
    kind = kinds.of_round(current)
    try:
        with context.fleet.timed("merge"):
            rejection = kind.finish(context, current, paths.collect)
    except NotYet:
        return False
    except UNUSABLE as error:
        masked.discard(context, current)
        abort(context, f"{kind.failure}: {error}")
        return True
    if rejection is not None:
        if rejection.back_to is not None and kind.keeps_sums:
            begin_withdrawal(context)
        abort(context, rejection.note, rejection.ending)
        if rejection.back_to is not None:  # after a crash here, the next round finds it again
            go_back = withdraw_model if kind.keeps_sums else roll_back
            go_back(context, rejection.back_to, rejection.note)
    return True


def validate(context: JobContext, current: Round) -> bool:
    """VALIDATING → COMMITTED if all exports pass their check and the gate accepts the candidate, or → ROLLED_BACK."""
    masked.discard(context, current)
    commit_or_fail(context, current, kinds.of_round(current).commit)
    return True


def commit_or_fail(
    context: JobContext, current: Round, commit: Callable[[JobContext, Round, Model], Rejection | None]
) -> None:
    """Call `commit` with the round's base. The round ends without a version if that rejects it, or a file is faulty."""
    with context.store.reading() as session:
        base = session.get_one(Model, current.base_version)
    try:
        rejection = commit(context, current, base)
    except (BlobError, ModelError, ExportError) as error:
        abort(context, f"validation failed: {error}")
        return
    if rejection is not None:
        harm = asdict(rejection.harm) if rejection.harm else None
        fail(context, RoundState.ROLLED_BACK, rejection.note, rejection.ending, harm)


def announce(context: JobContext, current: Round) -> bool:
    """COMMITTED → ANNOUNCED once the broker has every model offer."""
    with context.store.reading() as session:
        if outbox.waiting(session, current.number):
            return False
    with move(context, RoundState.ANNOUNCED):
        return True
