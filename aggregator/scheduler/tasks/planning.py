"""Turn a device's work into a task with an offer, and send offers."""

import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, Self

import msgpack

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.plugin_settings import usable_recipe
from bitfleet.aggregator.models import classes
from bitfleet.aggregator.models.base_models import BaseModel
from bitfleet.aggregator.planner.bits.policy import Downlink
from bitfleet.aggregator.scheduler.tasks import PUT_OFF, newest_round, offer_of, tasks_of
from bitfleet.aggregator.storage import outbox
from bitfleet.aggregator.storage.job_state.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Round, RoundState, Task, TaskState
from bitfleet.aggregator.transport.leaves.messages import RoundTerms
from bitfleet.common.hours import Hours
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.stored import from_stored
from bitfleet.protocol.wire.chunks import MAX_BROADCAST_BYTES
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.schema import to_map
from bitfleet.protocol.wire.tasks import TaskKind, kind_of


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
        offer=msgpack.packb(to_map(offer)),
    )


def offer(session: JobSession, context: JobContext, task: Task, deadline_s: float, *, awaited: bool) -> None:
    """Post a task's offer with the remaining time; `awaited` makes the round wait until it is sent."""
    kept = offer_of(task)
    task.offered_at = context.fleet.clock()
    if kind_of(kept) is TaskKind.SUM:  # feature sums still count after their round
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
        if task.state in OPEN_TASKS | {TaskState.MISSED} and not task.note.startswith(PUT_OFF):
            task.state = TaskState.OFFERED
            task.note = ""
            offer(session, context, task, left_s, awaited=False)


def remaining_s(context: JobContext, current: Round) -> float:
    duration_s = current.deadline_s if current.state is RoundState.COLLECTING else context.job.extension_s
    return context.deadlines.remaining_s(current.number, current.deadline_at, duration_s)


def _codec_seed(job: Job, number: int, recipe: str) -> int:
    """Return the rotation seed, or 0 if unused. All devices share it, so the rotation is undone only once."""
    return seed_of(job, number, "codec") >> 31 if Recipe.parse(recipe).is_seeded else 0


def seed_of(job: Job, number: int, what: str) -> int:
    """Derive a 63-bit seed from the job's seed, the round and a name."""
    return int.from_bytes(sha256(f"{job.seed}/{number}/{what}".encode()).digest()[:8]) >> 1
