"""A job's rounds and their tasks, without the state machine: queries, and the offers that ask devices for work."""

import secrets
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from hashlib import sha256
from itertools import takewhile
from typing import Any, Final, Self

import numpy as np
from sqlalchemy import ColumnElement, Select, bindparam, func, select

from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.jobs.job import Job, usable_recipe
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.models.base_models import BaseModel
from bitfleet.aggregator.planner import capabilities
from bitfleet.aggregator.planner.bits.policy import Downlink
from bitfleet.aggregator.planner.waits import Ending, Wait, Why
from bitfleet.aggregator.storage import entries, outbox
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession, per_job
from bitfleet.aggregator.storage.stored_rounds import IS_TUNING
from bitfleet.aggregator.storage.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.tables import (
    FINISHED,
    Device,
    Export,
    LeafSum,
    Pause,
    Round,
    RoundCode,
    RoundState,
    Task,
    TaskState,
    Update,
)
from bitfleet.aggregator.transport.leaves.messages import RoundTerms
from bitfleet.common.hours import Hours
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import Refusal
from bitfleet.protocol.model.architecture import Role, Tensors
from bitfleet.protocol.model.precision import FP32, MAX_WEIGHT_CODE, MIN_STEP
from bitfleet.protocol.stored import from_stored
from bitfleet.protocol.wire import messages
from bitfleet.protocol.wire.chunks import MAX_BROADCAST_BYTES
from bitfleet.protocol.wire.messages import DeclineReason, Offer, Outcome, Receipt
from bitfleet.protocol.wire.schema import pack, unpack
from bitfleet.protocol.wire.tasks import TaskKind, kind_of

PUT_OFF: Final = f"{DeclineReason.THROTTLED}: "
"""Begins the note on a task that was declined or stopped to save energy, or because of heat."""
_OPEN_TASK: Final = select(Task.id).where(Task.device == bindparam("device"), Task.state.in_(OPEN_TASKS)).limit(1)
_NEWEST: Final = per_job(
    lambda session: select(Round).where(Round.of_job(session)).order_by(Round.number.desc()).limit(1)
)
COUNTED_FAILURES: Final = 10
_FAILURES: Final = frozenset({Ending.FAILED, Ending.TOO_FEW_CLASSES})


def newest_round(session: JobSession) -> Round | None:
    return session.scalar(_NEWEST(session))


def tasks_of(session: JobSession, number: int, device: str | None = None) -> list[Task]:
    rows = select(Task).where(Task.round == number)
    if device is not None:
        rows = rows.where(Task.device == device)
    return list(session.scalars(rows.order_by(Task.device, Task.id)))


def count_by_state(session: JobSession, number: int) -> Counter[TaskState]:
    counts = select(Task.state, func.count()).where(Task.round == number).group_by(Task.state)
    return Counter(dict(session.execute(counts).all()))


def has_ended(job: Job, last: Round | None) -> bool:
    """Whether the job has finished its final round. `last` is its newest round."""
    limit = job.last_round
    return limit is not None and last is not None and last.number >= limit and last.state in FINISHED


def trains_everything(job: Job, device: Device) -> bool:
    """Whether a device trains more than the classifier in this job."""
    return capabilities.trains_everything(job, device) and not job.trains_classifier_alone


def mean_loss(session: JobSession, number: int) -> float:
    """Return a round's mean training loss over all pictures, in nats."""
    own = select(Update.samples, Update.loss).where(Update.round == number, Update.accepted)
    of_leaves = select(LeafSum.samples, LeafSum.loss).where(LeafSum.round == number)
    rows = [*session.execute(own), *session.execute(of_leaves)]
    return sum(samples * loss for samples, loss in rows) / max(1, sum(samples for samples, _ in rows))


def offer_of(task: Task) -> Offer:
    return unpack(Offer, task.offer)


def at_work(session: JobSession, job: Job, number: int) -> set[str]:
    """Find the devices that are still training for an earlier round. Empty unless the job has a `buffer`."""
    if not job.buffer:
        return set()
    return set(session.scalars(select(Task.device).where(Task.round < number, Task.state.in_(OPEN_TASKS))))


def declined(session: JobSession, names: Collection[str], *, only_tuning: bool = False) -> dict[str, str]:
    """Return the reason for each of these devices that declined its last offer, or its last one of fine-tuning."""
    if not names:
        return {}
    newest = select(Task.device, func.max(Task.round).label("round")).where(Task.device.in_(names))
    if only_tuning:
        newest = newest.where(Task.round.in_(select(Round.number).where(IS_TUNING)))
    last = newest.group_by(Task.device).subquery()
    tasks = select(Task.device, Task.note).join(last, (Task.device == last.c.device) & (Task.round == last.c.round))
    return dict(session.execute(tasks.where(Task.state == TaskState.DECLINED)).all())


def was_put_off(session: JobSession, numbers: Collection[int]) -> bool:
    """Whether a device of these rounds, here or at a leaf, lacked the energy. That is no failure."""
    own = select(Task.round).where(Task.round.in_(numbers), Task.note.startswith(PUT_OFF))
    if session.scalar(own.limit(1)) is not None:
        return True
    return entries.PUT_OFF_AT_LEAF.get(session) in numbers


def has_open_task(session: JobSession, device: str) -> bool:
    return session.scalar(_OPEN_TASK, {"device": device}) is not None


def mark_missed(session: JobSession, meant: ColumnElement[bool]) -> None:
    for task in session.scalars(select(Task).where(meant, Task.state.in_(OPEN_TASKS))):
        task.state = TaskState.MISSED


def cancel(session: JobSession, fleet: FleetContext, meant: ColumnElement[bool]) -> None:
    """Like `mark_missed`, and tell the devices that train in the background, which the end of a round does not stop."""
    is_tuning = Task.round.in_(select(Round.number).where(Round.kind == RoundCode.TUNE))
    for task in session.scalars(select(Task).where(meant, is_tuning, Task.state.in_(OPEN_TASKS))).all():
        offer = offer_of(task)
        if offer.background:
            why = "this training task is no longer needed"
            receipt = Receipt(task.id, task.round, bytes(32), Outcome.REFUSED, Refusal.LATE.value, why)
            topic = fleet.topics.receipt(task.device, task.id)
            outbox.post(session, topic, receipt, expires_at=fleet.clock() + offer.deadline_s)
    mark_missed(session, meant)


def committed(context: JobContext, current: Round) -> None:
    """Cache a round's committed state, and notify the listener."""
    context.newest_round = current
    context.fleet.on_transition(context.name, current.number, current.state)


def announce_state(session: JobSession, context: JobContext, current: Round, version: int) -> None:
    """Publish the state of a round and the newest version."""
    state = messages.RoundState(current.number, current.state.value, version, context.on_wire)
    outbox.post(session, context.fleet.topics.round_state(context.on_wire), state, retain=True)


@once_per_reading
def failed_in_a_row(session: JobSession) -> list[Round]:
    """List the newest rounds that have failed, up to a limit, newest first. Paused rounds are skipped."""
    return list(takewhile(lambda row: row.ending in _FAILURES, session.scalars(_newest_decided(session)).all()))


@per_job
def _newest_decided(session: JobSession) -> Select[Round]:
    is_decided = Round.state.in_(FINISHED) & Round.ending.not_in([Ending.PAUSED, Ending.SUPERSEDED])
    return select(Round).where(Round.of_job(session), is_decided).order_by(Round.number.desc()).limit(COUNTED_FAILURES)


# --- making tasks, and sending their offers ---


@dataclass(frozen=True)
class Coding:
    """A round's recipes and downlink, from the job's settings or from `adaptive_rates`.

    `metered_recipe`, if set, is that of devices on metered links.
    """

    job: Job
    number: int
    recipes: Mapping[str, str]
    downlink: Downlink
    metered_recipe: str = ""

    @classmethod
    def of(cls, job: Job, number: int, decided: Mapping[str, Any]) -> Self:
        """Use the decision made for the round, or the job's settings if there is none."""
        if not decided:
            return cls(job, number, {}, job.downlink_for(number))
        return cls(job, number, decided["up"], Downlink.parse(decided["down"]), decided.get("metered", ""))

    def recipe(self, device: Device) -> str:
        """Return the recipe for a device's update. A device that was added later uses the first device's recipe."""
        if self.metered_recipe and device.info.metered_mb_per_month:
            wanted = self.metered_recipe
        elif self.recipes:
            wanted = self.recipes.get(device.id, next(iter(self.recipes.values())))
        else:
            wanted = self.job.recipe_for(self.number, device.choice.recipe)
        return usable_recipe(wanted, device.info.codecs)


@dataclass(frozen=True, slots=True)
class Work:
    """A device's work in a round. `is_shared` means that others need the same base; `fields` go into the offer."""

    precision: str
    base: BaseModel
    recipe: str
    is_shared: bool = False
    fields: Mapping[str, Any] = field(default_factory=dict)


def terms_of(current: Round) -> RoundTerms:
    return from_stored(RoundTerms, current.terms)


def resumes_at(context: JobContext) -> float:
    """Return when the job's `hours` next begin. 0 during those hours."""
    if not context.job.hours:
        return 0.0
    return Hours.parse(context.job.hours).opens_at(context.fleet.clock())


def make_tasks(context: JobContext, current: Round, work: Mapping[Device, Work]) -> list[Task]:
    """Create a task for each device, without offering it yet."""
    job = context.job
    number = current.number
    names = classes.names_of(context)
    learning_rate = terms_of(current).learning_rate
    tasks = list[Task]()
    for device, own in work.items():
        base = own.base
        usual = Offer(
            task=secrets.token_hex(16),
            round=number,
            architecture=job.architecture,
            precision=own.precision,
            recipe=own.recipe,
            base=bytes.fromhex(base.digest),
            base_bytes=base.size_bytes,
            shard=context.fleet.shard,
            nonce=secrets.token_bytes(16),
            deadline_s=job.deadline_s,
            epochs=0,
            batch=job.batch,
            learning_rate=learning_rate,
            seed=seed_of(job, number, device.id),
            calibrate_steps=False,
            method=job.common_method,
            table=job.network.digest,
            codec_seed=_codec_seed(job, number, own.recipe),
            steps=base.steps,
            job=context.on_wire,
            classes=names,
            broadcast=own.is_shared and base.is_new and base.newest_bytes <= MAX_BROADCAST_BYTES,
        )
        tasks.append(_task(device, replace(usual, **own.fields)))
    return tasks


def _task(device: Device, offer: Offer) -> Task:
    return Task(
        id=offer.task,
        round=offer.round,
        device=device.id,
        state=TaskState.OFFERED,
        precision=offer.precision,
        recipe=offer.recipe,
        base=offer.base.hex(),
        nonce=offer.nonce,
        source=device.info_or_blank.source,
        offer=pack(offer),
    )


def post_offer(session: JobSession, context: JobContext, task: Task, deadline_s: float, *, awaited: bool) -> None:
    """Post a task's offer with the remaining time; `awaited` makes the round wait until it is sent."""
    kept = offer_of(task)
    task.offered_at = context.fleet.clock()
    if kind_of(kept) is TaskKind.SUM:  # feature sums still count after their round
        deadline_s = context.job.deadline_s
    message = replace(kept, deadline_s=deadline_s, broadcast=kept.broadcast and awaited)
    topic = context.fleet.topics.device(task.device, "offer")
    expires_at = context.fleet.clock() + deadline_s
    outbox.post(session, topic, message, expires_at=expires_at, round=task.round if awaited else None)


def repeat_open_offer(session: JobSession, context: JobContext, device: Device) -> None:
    """Repeat the open offer to a device that has reconnected, with the remaining time.

    This also applies while offers are still being sent, since the broker may have received this one before the device
    subscribed. Rounds do not wait for repeated offers, because in a large fleet some device is always reconnecting.
    """
    current = session.once(newest_round)
    if current is None or current.state not in {RoundState.OFFERED, RoundState.COLLECTING, RoundState.EXTENDED}:
        return
    left_s = current.deadline_s if current.state is RoundState.OFFERED else remaining_s(context, current)
    with session.no_autoflush:  # the code that creates tasks flushes them
        own = tasks_of(session, current.number, device.id)
    for task in own:
        if task.state in OPEN_TASKS | {TaskState.MISSED} and not task.note.startswith(PUT_OFF):
            task.state = TaskState.OFFERED
            task.note = ""
            post_offer(session, context, task, left_s, awaited=False)


def remaining_s(context: JobContext, current: Round) -> float:
    duration_s = current.deadline_s if current.state is RoundState.COLLECTING else context.job.extension_s
    return context.deadlines.remaining_s(current.number, current.deadline_at, duration_s)


def _codec_seed(job: Job, number: int, recipe: str) -> int:
    """Return the rotation seed, or 0 if unused. All devices share it, so the rotation is undone only once."""
    return seed_of(job, number, "codec") >> 31 if Recipe.parse(recipe).is_seeded else 0


def seed_of(job: Job, number: int, what: str) -> int:
    """Derive a 63-bit seed from the job's seed, the round and a name."""
    return int.from_bytes(sha256(f"{job.seed}/{number}/{what}".encode()).digest()[:8]) >> 1


# --- why a job opens no round, whatever work is due ---


def why_held(session: JobSession, context: JobContext, last: Round | None) -> Wait | None:
    """`last` is the job's newest round."""
    if session.get(Pause, ()):
        return Wait(Why.PAUSED)
    if has_ended(context.job, last):
        return Wait(Why.ENDED)
    if context.fleet.space.is_short():
        return Wait(Why.DISK_FULL)
    if context.fleet.presence.is_settling:
        return Wait(Why.RECONNECTING)
    if at := resumes_at(context):
        return Wait(Why.OFF_HOURS, seconds=at - context.fleet.clock(), detail=context.job.hours)
    return None


def rests_after(last: Round) -> bool:
    """Whether the job pauses after a round, until its `deadline_at`. A failed training holds only training."""
    return last.state in {RoundState.ABORTED, RoundState.ROLLED_BACK} and last.kind != RoundCode.TUNE


# --- offers for devices that train only the classifier: its weights, and the file that computes its inputs ---
# Devices already have that file, because they run it. It may be a few versions older than the classifier. The backbone
# changes little in that time, and the fleet learns more if these devices join every round than if they wait for the
# next export. They skip calibration rounds, since they never change the backbone.

CLASSIFIER_RECIPE: Final = "half"
"""These updates are so small that two bytes per value cost little."""


def feature_files(session: JobSession) -> dict[str, bytes]:
    """Return the digests of the newest model files, by precision."""
    rows = select(Export.precision, Export.digest).where(Export.version == versions.exported(session))
    return {precision: bytes.fromhex(digest) for precision, digest in session.execute(rows)}


def with_covering_steps(model: GlobalModel) -> GlobalModel:
    """Widen the quantization steps of a classifier that was trained without them, so that no weight is clipped."""
    name = model.network.layers[-1].name
    weight_OI = model.shared[f"{name}.{Role.WEIGHT}"]
    least_O = np.log(np.maximum(np.abs(weight_OI).max(axis=1) / MAX_WEIGHT_CODE, MIN_STEP))

    def wide_enough(tensors: Tensors, role: Role) -> Tensors:
        step = f"{name}.{role}"
        return tensors | {step: np.maximum(tensors[step], least_O)} if step in tensors else tensors

    return replace(
        model,
        shared=wide_enough(model.shared, Role.CODE_LOG_STEP),
        profiles={each: wide_enough(own, Role.WEIGHT_LOG_STEP) for each, own in model.profiles.items()},
    )


def classifier_base(context: JobContext, master: GlobalModel) -> BaseModel:
    """Store the classifier as a base model."""
    header = Header(master.architecture, "fp32", str(FP32), Content.HEAD, pictures=0)
    payload = encode(header, master.shared, np.random.default_rng(0))
    return BaseModel(context.fleet.blobs.put(payload), len(payload))
