"""What the kinds of round that change weights have in common: checking updates, and merging them into a candidate."""

from collections.abc import Collection, Mapping
from dataclasses import asdict
from typing import Final

import numpy as np

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.merge import MergeError, optimizers
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.robust import Entry
from bitfleet.aggregator.merge.rules import Merging
from bitfleet.aggregator.merge.serialization import from_bytes
from bitfleet.aggregator.planner.accuracy import Drop
from bitfleet.aggregator.planner.bits.policy import BudgetError, Reach
from bitfleet.aggregator.rounds import adaptive_rates, gate
from bitfleet.aggregator.rounds.kinds.base import Checked, RoundKind, Sum
from bitfleet.aggregator.rounds.merging import WeightChanges, checked_norm
from bitfleet.aggregator.rounds.moves import move
from bitfleet.aggregator.scheduler import quarantine, tasks
from bitfleet.aggregator.scheduler.view import Part
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model, Round, RoundState, Update
from bitfleet.aggregator.transport.leaves.messages import RoundTerms
from bitfleet.protocol import plugins
from bitfleet.protocol.codec.payload import CodedPayload, Content, Header, fp32_bytes, read, read_header
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import Malformed, Refusal, RemoteProtocolError
from bitfleet.protocol.wire.messages import Manifest, Offer
from bitfleet.protocol.wire.tasks import content_of, update_architecture

SETTINGS: Final = frozenset(
    {"method", "epochs", "batch", "learning_rate", "recipe", "downlink", "rates", "per_round", "fleet_uplink_bytes"}
    | {"norm_limit", "merge", "vote", "optimizer"}
)


class WeightSum(Sum):
    """Changes to the weights of `base`, except those of the tasks in `without`.

    Updates are read from disk when the round closes, not added up as they arrive: a restart needs no partial sum, and
    memory does not grow with the number of devices.
    """

    def __init__(self, context: JobContext, current: Round, base: GlobalModel, without: Collection[str] = ()) -> None:
        super().__init__(context, current)
        self.base = base
        self.reach = Reach()
        self._without = without
        reach = self.reach if adaptive_rates.is_decided(current) else None
        self._changes = WeightChanges(context.job, base.architecture, context.fleet.blobs.folder, reach)

    def add(self, update: Part) -> None:
        if update.task in self._without:
            return
        self.parts.append(update)
        self._changes.add(Entry(update.task, update.digest, update.samples), self.read)
        self.classifier_alone |= update.task in self._changes.classifier_only

    def merge(self, of_leaf: Part) -> None:
        self._changes.merge(self.read(of_leaf.digest))
        self.classifier_alone |= of_leaf.classifier_alone

    def to_bytes(self) -> bytes:
        if not self.parts:
            raise MergeError("no update to add up: expected at least one")
        return self._changes.to_bytes()

    def model(self) -> GlobalModel:
        """Apply the changes to the base, once. Raises OSError if the disk is full; nothing is left on it."""
        model = self._changes.applied_to(self.base)
        return tasks.with_covering_steps(model) if self._changes.classifier_only or self.classifier_alone else model

    @property
    def doubts(self) -> Mapping[str, str]:
        """The reason for each outlier, by task."""
        sizes = {
            part.task: gate.Size(
                part.norm,
                part.samples,
                gate.HEAD_KIND if part.task in self._changes.classifier_only else part.precision,
                is_sparse=part.task in self._changes.sparse,
                steps=part.steps,
            )
            for part in self.parts
        }
        return gate.outliers(sizes, self._changes.distances)

    def record(self, session: JobSession, current: Round) -> None:
        """Record the outliers, and quarantine devices that sent too many."""
        current.coding = adaptive_rates.with_updates(session, self.context.job, current, self.reach.mean)
        for task, doubt in self.doubts.items():
            judged = session.get_one(Update, task)
            judged.doubt = doubt
            quarantine.judge(session, self.context, session.get_one(Device, judged.device))


class WeightKind(RoundKind):
    """A kind of round in which devices send changes of weights."""

    failure = "merging failed"

    def check(self, context: JobContext, offer: Offer, manifest: Manifest, data: bytes) -> Checked:
        header = checked_header(offer, data)
        payload = read(data)
        _require_steps(offer, payload)
        return Checked(fp32_bytes(header), checked_norm(context.job, payload, manifest.samples))

    def check_sum(self, context: JobContext, terms: RoundTerms, data: bytes) -> None:
        total = from_bytes(data)
        architecture = terms.update_architecture or context.job.architecture
        if total.architecture != architecture:
            raise Malformed(f"sum of network {total.architecture}: expected {architecture}")
        if total.vote != context.job.vote:
            raise Malformed(f"sum with vote = {total.vote}: expected {context.job.vote}")


def require_merge_rule(job: Job) -> None:
    """Raise BudgetError, which pauses the job, if its rule is a missing plug-in. The mean might be unsafe instead."""
    merging = Merging.parse(job.merge)
    if merging.is_plugin and (problem := plugins.why_missing(plugins.Kind.MERGE_RULE, merging.rule)):
        raise BudgetError(problem)


def checked_header(offer: Offer, data: bytes) -> Header:
    """Read an update's header. Raises RemoteProtocolError unless it is what the offer asked for."""
    header, _ = read_header(data)
    for found, expected, what, refusal in (
        (header.architecture, update_architecture(offer), "architecture", Refusal.WRONG_SHAPE),
        (header.precision, offer.precision, "precision", Refusal.WRONG_PRECISION),
        (header.recipe, offer.recipe, "recipe", Refusal.WRONG_RECIPE),
        (str(header.seed), str(offer.codec_seed), "seed", Refusal.WRONG_RECIPE),
        (header.content.name.lower(), content_of(offer).name.lower(), "content", Refusal.MALFORMED),
    ):
        if found != expected:
            raise RemoteProtocolError(f"update has {what} {found!r}: the offer said {expected!r}", refusal)
    return header


def _require_steps(offer: Offer, payload: CodedPayload) -> None:
    """Reject an update that does not use the announced steps, since the sum must be a multiple of them."""
    steps = offer.codec_steps
    binding = Recipe.parse(offer.recipe).takes_steps and payload.header.content is Content.DELTA
    if not steps or not binding:
        return
    for (name, coded), step in zip(payload.weights.items(), steps, strict=True):
        if coded.peak() != float(np.float32(step)):
            raise RemoteProtocolError(
                f"tensor {name} has step {coded.peak():g}: the offer announced {step:g}", Refusal.WRONG_RECIPE
            )


def base_of(context: JobContext, current: Round) -> GlobalModel:
    with context.store.reading() as session:
        return context.models.read(session.get_one(Model, current.base_version).digest)


def stepped(context: JobContext, current: Round, base: GlobalModel, merged: GlobalModel) -> tuple[GlobalModel, bytes]:
    """Apply the job's optimizer, unless nobody has trained. Return the model and the optimizer's new state."""
    optimizer = optimizers.parse(context.job.optimizer)
    if not optimizer.slots:
        return merged, b""
    with context.store.reading() as session:
        before = session.get(Round, current.base_version)
    try:
        memory = context.fleet.blobs.get(before.memory) if before is not None and before.memory else b""
    except BlobError:  # it builds up again within a few rounds
        memory = b""
    return (merged, memory) if current.calibrates else optimizers.stepped(base, merged, optimizer, memory)


def propose(context: JobContext, total: Sum, model: GlobalModel, memory: bytes, harm: Drop | None = None) -> None:
    """MERGING → VALIDATING with a merged model. `harm` is the fall that leaving out some updates has prevented."""
    digest = context.models.write(model)
    remembered = context.fleet.blobs.put(memory) if memory else ""
    with move(context, RoundState.VALIDATING) as (session, moved):
        moved.candidate = digest
        moved.memory = remembered
        total.record(session, moved)
        if harm is not None:
            moved.harm = asdict(harm)
            moved.note = f"left out harmful updates of {', '.join(harm.left_out)}"[:400]
