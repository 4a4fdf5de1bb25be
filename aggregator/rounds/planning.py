"""Plan each device's offer in a round."""

import secrets
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, Final, Self

import msgpack
from sqlalchemy import ColumnElement, func, select
from sqlalchemy.orm import Session

from aggregator import classes, devices
from aggregator.context import JobContext
from aggregator.leaves.messages import RoundTerms
from aggregator.merge import learning_rate
from aggregator.models import backbone
from aggregator.models import base_models as bases
from aggregator.models.base_models import BaseModel
from aggregator.privacy.accountant import Noise
from aggregator.rounds import classifier_only
from aggregator.rounds.steps import announced
from aggregator.settings.downlink import Downlink
from aggregator.settings.job import SETTLE, Hours, Job
from aggregator.storage import outbox
from aggregator.storage.store import JobSession, per_job
from aggregator.storage.tables import FINISHED, Device, LeafSum, Model, Round, RoundState, Task, TaskState, Update
from protocol.chunks import MAX_BROADCAST_BYTES
from protocol.codec.recipe import Recipe
from protocol.messages import Offer
from protocol.precision import FP32, Precision, join, parse_several
from protocol.privacy import votes
from protocol.schema import from_map, to_map, unpack_map

OPEN_TASKS = frozenset({TaskState.OFFERED, TaskState.UPLOADING})


@dataclass(frozen=True)
class Coding:
    """A round's recipes and downlink, from the job's settings or from `adaptive_rates`."""

    job: Job
    number: int
    recipes: Mapping[str, str]
    downlink: Downlink

    @classmethod
    def of(cls, job: Job, number: int, decided: Mapping[str, Any]) -> Self:
        """Use the decision made for the round, or the job's settings if there is none."""
        if not decided:
            return cls(job, number, {}, job.downlink_for(number))
        return cls(job, number, decided["up"], Downlink.parse(decided["down"]))

    def recipe(self, device: Device) -> str:
        """Return the recipe for a device's update. A device that was added later uses the first device's recipe."""
        if not self.recipes:
            return self.job.recipe_for(self.number, device.decision.get("recipe", ""))
        return self.recipes.get(device.id, next(iter(self.recipes.values())))


_NEWEST: Final = per_job(
    lambda session: select(Round).where(Round.of_job(session)).order_by(Round.number.desc()).limit(1)
)


def newest_round(session: Session) -> Round | None:
    return session.scalar(_NEWEST(session))


def tasks_of(session: Session, number: int, device: str | None = None) -> list[Task]:
    rows = select(Task).where(Task.round == number)
    if device is not None:
        rows = rows.where(Task.device == device)
    return list(session.scalars(rows.order_by(Task.device, Task.id)))


def has_ended(job: Job, last: Round | None) -> bool:
    """Whether the job has finished its final round. `last` is its newest round."""
    limit = job.last_round
    return limit is not None and last is not None and last.number >= limit and last.state in FINISHED


def resumes_at(context: JobContext) -> float:
    """Return when the job's `hours` next begin. 0 during those hours, and on a leaf, which follows its root."""
    return 0.0 if context.fleet.root else Hours.parse(context.job.hours).opens_at(context.fleet.clock())


# --- tasks and offers ---


def profiles_of(job: Job, number: int, device: Device, model: Model) -> str:
    """Return the precisions for which a device sends profiles in round `number`, formatted for the offer."""
    return join(job.precisions_for(number, Precision.parse(device.precision), model.precisions))


def terms_of(context: JobContext, number: int, model: Model, leaves: Mapping[str, int]) -> RoundTerms:
    """Return the parameters that devices at all aggregators share in a round that starts from `model`.

    `leaves` has the device count of each participating leaf.
    """
    if context.job.solves:
        return RoundTerms(leaves=dict(leaves), backbone=model.backbone)
    return RoundTerms(
        _learning_rate(context, number),
        list(_codec_steps(context, model)),
        dict(leaves),
        calibrates=context.job.calibrates(number),
    )


def make_tasks(
    context: JobContext,
    number: int,
    model: Model,
    invited: Iterable[Device],
    coding: Coding,
    noise: Noise | None,
    terms: RoundTerms,
) -> list[Task]:
    """Create a task for each device, without offering it yet. With `noise`, the tasks request votes.

    A base model that several devices need is broadcast after the offers are sent.
    """
    invited, names = list(invited), classes.names_of(context)
    if terms.backbone:
        work = dict.fromkeys((device.id for device in invited), sum_work(context, model))
    else:
        work = _training_work(context, model, invited, coding, terms, noise)
    return [
        _make_task(context, number, row, work[row.id], model.precisions, terms.learning_rate, names, noise)
        for row in invited
    ]


def special_tasks(
    context: JobContext, number: int, work: Mapping[Device, "Work"], names: tuple[str, ...], learning_rate: float = 0.0
) -> list[Task]:
    """Create tasks for work on a rung, whose steps are known."""
    return [
        _make_task(context, number, row, each, [each.precision], learning_rate, names, None)
        for row, each in work.items()
    ]


def _training_work(
    context: JobContext, model: Model, invited: Sequence[Device], coding: Coding, terms: RoundTerms, noise: Noise | None
) -> dict[str, "Work"]:
    job, number, steps = context.job, coding.number, tuple(terms.steps)
    whole = [device for device in invited if trains_everything(job, device)]
    profiles = {device.id: profiles_of(job, number, device, model) for device in whole}
    sharing, work = Counter(profiles.values()), dict[str, Work]()
    bases = _make_bases(context, number, model, sharing, coding.downlink)
    for device in whole:
        names = profiles[device.id]
        work[device.id] = Work(names, bases[names], coding.recipe(device), steps, is_shared=sharing[names] > 1)
    if light := [device for device in invited if device.id not in profiles]:
        head = classifier_only.base(context, context.models.read(model.digest))
        recipe = votes.RECIPE if noise else classifier_only.RECIPE
        with context.store.reading() as session:
            files = classifier_only.features(session)
        for device in light:
            work[device.id] = Work(device.precision, head, recipe, features=files[device.precision])
    return work


def sum_work(context: JobContext, model: Model) -> "Work":
    """Request feature sums, computed with the newest model file for this backbone."""
    with context.store.reading() as session:
        file = backbone.features_file(session, model.backbone)
    assert file is not None, "a round waits for it"
    base, precision = BaseModel(file.digest, file.model_bytes), str(backbone.precision_at(model))
    return Work(precision, base, str(FP32), features=bytes.fromhex(file.digest), backbone=model.backbone)


def trains_everything(job: Job, device: Device) -> bool:
    """Whether a device trains more than the classifier in this job."""
    return devices.trains_everything(job, device) and not job.trains_classifier_alone


def _learning_rate(context: JobContext, number: int) -> float:
    """Return a round's learning rate. An endless job derives it from the training loss of earlier rounds."""
    job, looked_at = context.job, 2 * learning_rate.WINDOW
    if job.rounds or job.learning_rate_schedule != SETTLE:
        return job.learning_rate_for(number)
    with context.store.reading() as session:
        trained = select(Update.round).where(Update.accepted).union(select(LeafSum.round)).subquery()
        numbers = select(Round).where(Round.number.in_(select(trained)), Round.number < number)
        recent = session.scalars(numbers.order_by(Round.number.desc()).limit(2 * looked_at))
        rows = [earlier for earlier in recent if not earlier.calibrates][:looked_at]
        last = _rate_of(session, rows[0]) if rows else 0.0
        rounds = [row.number for row in rows]
        return job.learning_rate_for(number, last, [mean_loss(session, earlier) for earlier in reversed(rounds)])


def _rate_of(session: Session, earlier: Round) -> float:
    """Look up an earlier round's learning rate. Older releases stored it only in the offers."""
    if earlier.terms:
        return float(earlier.terms["learning_rate"])
    task = session.scalar(select(Task).where(Task.round == earlier.number).limit(1))
    return offer_of(task).learning_rate if task is not None else 0.0


def mean_loss(session: Session, number: int) -> float:
    """Return a round's mean training loss over all pictures, in nats."""
    own = select(Update.samples, Update.loss).where(Update.round == number, Update.accepted)
    of_leaves = select(LeafSum.samples, LeafSum.loss).where(LeafSum.round == number)
    rows = [*session.execute(own), *session.execute(of_leaves)]
    return sum(samples * loss for samples, loss in rows) / sum(samples for samples, _ in rows)


def _make_bases(
    context: JobContext, number: int, model: Model, wanted: Collection[str], downlink: Downlink
) -> dict[str, BaseModel]:
    master = context.models.read(model.digest)
    return {
        names: bases.make(context, number, names, master, seed_of(context.job, number, names), downlink)
        for names in sorted(wanted)
    }


def _codec_steps(context: JobContext, model: Model) -> tuple[float, ...]:
    """Return the steps to announce, if the recipe needs them. There are none for the first round."""
    takes_steps = Recipe.parse(context.job.recipe).takes_steps and context.job.private is None
    if not takes_steps or not model.version:
        return ()
    with context.store.reading() as session:
        before = session.scalar(select(Model).where(Model.version < model.version).order_by(Model.version.desc()))
    return () if before is None else announced(context.models.read(before.digest), context.models.read(model.digest))


@dataclass(frozen=True, slots=True)
class Work:
    """A device's work in a round: the base model, the precisions and the codec for its update.

    For a device that trains only the classifier, `features` is the digest of the model file that computes its inputs.
    `changes` replace fields of the offer.
    """

    precision: str
    base: BaseModel
    recipe: str
    codec_steps: tuple[float, ...] = ()
    features: bytes = b""
    is_shared: bool = False
    backbone: str = ""
    changes: Mapping[str, Any] = field(default_factory=dict)


def _make_task(
    context: JobContext,
    number: int,
    device: Device,
    work: Work,
    trained: Collection[str],
    learning_rate: float,
    class_names: tuple[str, ...],
    noise: Noise | None,
) -> Task:
    job, base = context.job, work.base
    offer = Offer(
        task=secrets.token_hex(16),
        round=number,
        architecture=job.architecture,
        precision=work.precision,
        recipe=work.recipe,
        base=bytes.fromhex(base.digest),
        base_bytes=base.size_bytes,
        shard=context.fleet.shard,
        nonce=secrets.token_bytes(16),
        deadline_s=job.deadline_s,
        epochs=0 if work.backbone else job.epochs_for(number, device.decision.get("epochs", 0)),
        batch=job.batch,
        learning_rate=learning_rate,
        seed=seed_of(job, number, device.id),
        calibrate_steps=job.calibrates_steps(number, trained, parse_several(work.precision)),
        method=job.method,
        table=job.network.digest,
        codec_seed=_codec_seed(job, number, work.recipe),
        steps=base.steps,
        codec_steps=work.codec_steps,
        job=context.on_wire,
        features=work.features,
        backbone=bytes.fromhex(work.backbone),
        classes=class_names,
        clip=noise.clip if noise else 0.0,
        vote_step=noise.step if noise else 0.0,
        broadcast=work.is_shared and base.is_new and base.newest_bytes <= MAX_BROADCAST_BYTES,
    )
    offer = replace(offer, **work.changes) if work.changes else offer
    return Task(
        id=offer.task,
        round=number,
        device=device.id,
        state=TaskState.OFFERED,
        precision=offer.precision,
        recipe=offer.recipe,
        base=base.digest,
        nonce=offer.nonce,
        offer=msgpack.packb(to_map(offer)),
    )


def offer_of(task: Task) -> Offer:
    return from_map(Offer, unpack_map(task.offer))


def offer(session: Session, context: JobContext, task: Task, deadline_s: float, *, awaited: bool) -> None:
    """Post a task's offer with the remaining time; `awaited` makes the round wait until it is sent."""
    kept = offer_of(task)
    if kept.backbone and not kept.held_out:  # feature sums still count after their round
        deadline_s = context.job.deadline_s
    message = replace(kept, deadline_s=deadline_s, broadcast=kept.broadcast and awaited)
    topic = context.fleet.topics.device(task.device, "offer")
    expires_at = context.fleet.clock() + deadline_s
    outbox.post(session, topic, message, expires_at=expires_at, round=task.round if awaited else None)


def offer_again(session: JobSession, context: JobContext, device: Device) -> None:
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
        if task.state in OPEN_TASKS | {TaskState.MISSED}:
            task.state, task.note = TaskState.OFFERED, ""
            offer(session, context, task, left_s, awaited=False)


def at_work(session: Session, job: Job, number: int) -> set[str]:
    """Find the devices that are still training for an earlier round. Empty unless the job has a `buffer`."""
    if not job.buffer:
        return set()
    return set(session.scalars(select(Task.device).where(Task.round < number, Task.state.in_(OPEN_TASKS))))


def declined(session: Session, names: Collection[str]) -> dict[str, str]:
    """Return the reason for each of these devices that declined its last offer."""
    if not names:
        return {}
    newest = select(Task.device, func.max(Task.round).label("round")).where(Task.device.in_(names))
    last = newest.group_by(Task.device).subquery()
    tasks = select(Task.device, Task.note).join(last, (Task.device == last.c.device) & (Task.round == last.c.round))
    return dict(session.execute(tasks.where(Task.state == TaskState.DECLINED)).all())


def mark_missed(session: Session, meant: ColumnElement[bool]) -> None:
    for task in session.scalars(select(Task).where(meant, Task.state.in_(OPEN_TASKS))):
        task.state = TaskState.MISSED


def remaining_s(context: JobContext, current: Round) -> float:
    duration_s = current.deadline_s if current.state is RoundState.COLLECTING else context.job.extension_s
    return context.deadlines.remaining_s(current.number, current.deadline_at, duration_s)


def _codec_seed(job: Job, number: int, recipe: str) -> int:
    """Return the rotation seed, or 0 if unused. All devices share it, so the rotation is undone only once."""
    return seed_of(job, number, "codec") >> 31 if Recipe.parse(recipe).is_seeded else 0


def seed_of(job: Job, number: int, what: str) -> int:
    """Derive a 63-bit seed from the job's seed, the round and a name."""
    return int.from_bytes(sha256(f"{job.seed}/{number}/{what}".encode()).digest()[:8]) >> 1
