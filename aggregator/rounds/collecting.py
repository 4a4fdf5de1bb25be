"""Collect a round's updates: deadlines, the quorum, retries when too few arrive, and the weight of late updates.

J. Nguyen, K. Malik, H. Zhan, A. Yousefpour, M. Rabbat, M. Malek, D. Huba, "Federated Learning with Buffered
Asynchronous Aggregation", AISTATS 2022, arXiv 2106.06639 (FedBuff). An update against a model that is s versions old
waits in a buffer and is merged with the next round's, with its weight

    n' = n / √(1 + s)

where n is its picture count. Without `buffer`, only stragglers are late. With `buffer` K a round ends
as soon as it has K updates, including late ones, and devices that are still training are not asked again, so no
device waits for another.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import sqrt
from typing import Final

from sqlalchemy import ColumnElement, bindparam, distinct, func, select, update
from sqlalchemy.orm import Session

from aggregator.context import FleetContext, JobContext
from aggregator.leaves.messages import RoundTerms
from aggregator.models import ladder, versions
from aggregator.privacy.accountant import Noise
from aggregator.rounds import (
    absence,
    energy_ledger,
    leaf_sums,
    masked_solving,
    masking,
    planning,
    scoring,
    selection,
    solving,
    tuning,
)
from aggregator.rounds.masking import Masking
from aggregator.rounds.moves import abort, end_rest, move, newest
from aggregator.rounds.planning import OPEN_TASKS, Coding, offer_of, remaining_s, tasks_of
from aggregator.settings.job import Job
from aggregator.storage import history, outbox
from aggregator.storage.blobs import BlobError
from aggregator.storage.tables import Device, Model, Round, RoundState, Task, TaskState, Update
from protocol.chunks import DEFAULT_CHUNK_BYTES, chunk_at, chunk_count
from protocol.text import plural

SHORTEST_REST_S: Final = 5.0
"""The minimum delay before devices get another offer."""


@dataclass(frozen=True, slots=True)
class _Tally:
    """A round's task counts. A device that was selected twice counts once, and one that has left does not count.

    Devices and updates of leaf aggregators count like those here, and a leaf that owes its sum like an open task.
    Once nobody else is awaited, tasks of devices that are `gone` are not `open`; they still count for the quorum.
    """

    offered: int
    accepted: int
    open: int
    gone: int
    leaves: leaf_sums.Tally

    @classmethod
    def of(cls, session: Session, context: JobContext, current: Round) -> "_Tally":
        """Count in the database, because this runs after every update and there may be a thousand tasks."""
        offered, accepted, open_ = session.execute(_COUNTS, {"number": current.number}).one()
        leaves = leaf_sums.tally(session, context, current)
        own = Task.round == current.number
        matters = open_ and (current.state is RoundState.STARVED or absence.all_offline(session, own))
        gone = len(absence.gone(session, context, own)) if matters else 0
        return cls(offered + leaves.devices, accepted + leaves.updates, open_ - gone + leaves.awaited, gone, leaves)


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


def close(context: JobContext, current: Round) -> bool:
    """COLLECTING or EXTENDED → MERGING, EXTENDED or STARVED."""
    if solving.is_solving(current):
        return _close_solving(context, current)
    if tuning.is_tuning(current):
        return _close_tuning(context, current)
    return (_close_scoring if scoring.is_scoring(current) else _close_training)(context, current)


def _close_training(context: JobContext, current: Round) -> bool:
    job, time_is_up, extended = context.job, remaining_s(context, current) <= 0, current.state is RoundState.EXTENDED
    with context.store.reading() as session:
        tally = _Tally.of(session, context, current)
        ready = _ready(session, context, current, tally)
        at_work = planning.at_work(session, job, current.number)
        if at_work:
            at_work -= absence.gone(session, context, Task.round < current.number)
    least = current.votes.get("least", 1)
    enough = ready >= max(least, job.quorum_of(tally.offered))
    if not (tally.open or at_work):
        return _merge_now(context) if enough or (ready >= least and not tally.gone) else _starve(context, current)
    has_all = least <= ready and 0 < (job.buffer or job.per_round) <= ready and not tally.leaves.awaited
    if has_all or (enough and (extended or time_is_up)):
        return _merge_now(context)
    if not time_is_up:
        return False
    return _starve(context, current) if extended else _extend(context, current)


def _close_solving(context: JobContext, current: Round) -> bool:
    """COLLECTING → MERGING with all available feature sums, or ABORTED if none has changed."""
    if current.masks:
        return _close_masked(context, current)
    with context.store.reading() as session:
        if _Tally.of(session, context, current).open and remaining_s(context, current) > 0:
            return False
        base = session.get_one(Model, current.base_version)
        is_changed, lacking = solving.is_changed(session, context, base), solving.lacking_for(session, base)
    if is_changed and not lacking:
        return _merge_now(context)
    abort(context, f"{lacking[0]} has not sent its sums" if lacking else "no device has sent sums over its pictures")
    return True


def _close_scoring(context: JobContext, current: Round) -> bool:
    """COLLECTING → MERGING with the scores that have arrived, or ABORTED if there are none."""
    with context.store.reading() as session:
        tally = _Tally.of(session, context, current)
    if tally.open and remaining_s(context, current) > 0:
        return False
    if tally.accepted:
        return _merge_now(context)
    abort(context, "no device has measured the accuracy")
    return True


def _close_tuning(context: JobContext, current: Round) -> bool:
    """COLLECTING → MERGING with the backbone updates, or ABORTED if there are none.

    New pictures take priority over training, so they abort the round too.
    """
    with context.store.reading() as session:
        tally, released = _Tally.of(session, context, current), versions.current(session)
        ready = selection.eligible(session, context, current.number)
        has_news = solving.has_news(session, context, released, solving.due(session, context, released, ready))
    if has_news:
        abort(context, tuning.NEWS)
    elif tally.open and remaining_s(context, current) > 0:
        return False
    elif tally.accepted:
        return _merge_now(context)
    else:
        abort(context, "no device has trained layers")
    return True


def _close_masked(context: JobContext, current: Round) -> bool:
    """COLLECTING or EXTENDED → UNMASKING with the sums of enough devices, EXTENDED, or ABORTED."""
    extended = current.state is RoundState.EXTENDED
    with context.store.reading() as session:
        tally, model = _Tally.of(session, context, current), session.get_one(Model, current.base_version)
        enough = tally.accepted >= max(context.job.least, context.job.quorum_of(tally.offered))
        if tally.open and remaining_s(context, current) > 0 and not (extended and enough):
            return False
        is_useful = enough and (
            solving.is_changed(session, context, model) or masked_solving.brings_news(session, context, current, model)
        )
    if is_useful:
        return _merge_now(context)
    if tally.open and not (enough or extended):
        return _extend(context, current)
    sent = f"{plural(tally.accepted, 'device')} sent sums over pictures"
    abort(context, f"{sent}, all as before" if enough else f"{sent}, which are too few to hide each device")
    return True


def _ready(session: Session, context: JobContext, current: Round, tally: _Tally) -> int:
    if not context.job.buffer:
        return tally.accepted
    return session.scalar(select(func.count()).select_from(Update).where(_can_merge(context.job, current))) or 0


def _merge_now(context: JobContext) -> bool:
    """Freeze the set of updates; later ones wait for the next round. Masked updates go to the helpers first."""
    current = newest(context)
    is_masked = current is not None and bool(current.masks)
    with move(context, RoundState.UNMASKING if is_masked else RoundState.MERGING) as (session, moved):
        taken = update(Update).where(_can_merge(context.job, moved)).values(merged=moved.number)
        session.execute(taken, execution_options={"synchronize_session": False})  # no loaded object is affected
        leaf_sums.fix(session, context.job, moved)
        if is_masked:
            masking.ask(session, context, moved)
    return True


def _extend(context: JobContext, current: Round) -> bool:
    with move(context, RoundState.EXTENDED) as (session, moved):
        moved.deadline_at = context.fleet.clock() + context.job.extension_s
        for task in tasks_of(session, current.number):
            if task.state in OPEN_TASKS:
                planning.offer(session, context, task, context.job.extension_s, awaited=False)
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
    job, least, has_rested = context.job, current.votes.get("least", 1), remaining_s(context, current) <= 0
    with context.store.reading() as session:
        tally = _Tally.of(session, context, current)
        ready = _ready(session, context, current, tally)
        if ready >= max(least, job.quorum_of(tally.offered)):
            return _merge_now(context)
        if planning.resumes_at(context) or context.fleet.presence.is_settling:
            return False
        absent = _to_ask(session, context, current, has_rested=has_rested)
    if absent:
        return _offer_to(context, current, absent, keep_others=not has_rested)
    if not has_rested:
        return False
    if tally.gone and ready >= max(least, job.least, job.quorum_of(tally.offered - tally.gone)):
        return _merge_now(context)
    if tally.leaves.devices:
        abort(context, "no leaf aggregator has submitted enough updates")
    return bool(tally.leaves.devices)


def _to_ask(session: Session, context: JobContext, current: Round, *, has_rested: bool) -> list[Device]:
    number = current.number
    ready = (
        selection.eligible(session, context, number) if has_rested else absence.substitutes(session, context, current)
    )
    if not ready:
        return []
    served = set(session.scalars(select(Task.device).where(Task.round == number, Task.state == TaskState.ACCEPTED)))
    others = [device for device in ready if device.id not in served]
    asked = selection.among(session, context, number, others, selection.histories(session, number), len(served))
    return asked[: max(0, Masking.of(current.masks).most_devices - len(served))] if current.masks else asked


def _offer_to(context: JobContext, current: Round, absent: list[Device], *, keep_others: bool) -> bool:
    """STARVED → OFFERED. With `keep_others`, the tasks of devices that are not replaced stay open."""
    if current.calibrates != context.job.calibrates(current.number):
        abort(context, "the settings for calibration changed during the round")
        end_rest(context)
        return True
    with context.store.reading() as session:
        tasks, model = tasks_of(session, current.number), session.get_one(Model, current.base_version)
    waiting = {task.device: task.id for task in tasks if task.state in OPEN_TASKS | {TaskState.MISSED}}
    fresh = [device for device in absent if device.id not in waiting]
    made = planning.make_tasks(
        context,
        current.number,
        model,
        fresh,
        Coding.of(context.job, current.number, current.coding),
        Noise.stored(current.votes),
        RoundTerms(**current.terms) if current.terms else planning.terms_of(context, current.number, model, {}),
    )
    Masking.of(current.masks).add_to(made)
    with move(context, RoundState.OFFERED) as (session, _):
        if not keep_others:
            planning.mark_missed(session, Task.round == current.number)
        else:  # drop one task per substitute, so that the quorum stays the same
            lost = sorted(absence.gone(session, context, Task.round == current.number))
            planning.mark_missed(session, (Task.round == current.number) & Task.device.in_(lost[: len(made)]))
        again = [session.get_one(Task, waiting[device.id]) for device in absent if device.id in waiting]
        session.add_all(made)
        history.add_offers(session, context.fleet.clock(), made)
        for task in [*again, *made]:
            task.state, task.note = TaskState.OFFERED, ""
            planning.offer(session, context, task, current.deadline_s, awaited=True)
    return True


# --- late updates ---


def late_weight(samples: int, staleness: int) -> int:
    """Return a late update's weight in pictures. It is an integer, so that sums do not depend on their order."""
    return max(1, round(samples / sqrt(1 + staleness)))


def still_counts(session: Session, job: Job, over: Round) -> bool:
    """Whether an update for a finished round can still be merged in the next one."""
    newest = versions.current(session)
    if job.solves:  # only feature sums, and only while their backbone is in use or on trial
        is_in_use = over.terms.get("backbone") in ladder.backbones(session)
        return solving.is_solving(over) and is_in_use and not (over.masks or job.helpers)
    if over.state is RoundState.ABORTED or over.calibrates:
        return False
    return newest.version - over.base_version <= job.max_staleness and bool(job.max_staleness)


def _can_merge(job: Job, current: Round) -> ColumnElement[bool]:
    """SQL condition for the accepted updates that this round can merge, including late ones."""
    return may_wait(job, current) & Update.device.in_(select(Device.id).where(Device.quarantined == ""))


def may_wait(job: Job, current: Round) -> ColumnElement[bool]:
    """Like `_can_merge`, but including updates from quarantined devices."""
    unmerged = Update.accepted & Update.merged.is_(None)
    own = Update.round == current.number
    if not job.max_staleness or current.calibrates or job.solves:
        return unmerged & own
    oldest = current.base_version - job.max_staleness
    earlier = select(Round.number).where(Round.base_version >= oldest, Round.state != RoundState.ABORTED)
    return unmerged & (own | Update.round.in_(earlier))
