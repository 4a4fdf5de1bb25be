"""What the kinds of round that change weights have in common: checking updates, and merging them into a candidate."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

import numpy as np
from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.merge import MergeError, optimizers
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.robust import Entry
from bitfleet.aggregator.merge.rules import Merging
from bitfleet.aggregator.merge.serialization import from_bytes
from bitfleet.aggregator.model_states import Stage
from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.planner.accuracy import Drop
from bitfleet.aggregator.planner.bits.choice import CHANNEL, MergedRound, NextRound, choose_rates
from bitfleet.aggregator.planner.bits.policy import (
    BudgetError,
    Rates,
    Reach,
    Spreads,
    from_plain,
    side_bytes,
    spreads_of_model,
    to_plain,
)
from bitfleet.aggregator.planner.bits.rates import FIXED, policy
from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.aggregator.rounds import gate
from bitfleet.aggregator.rounds.kinds.base import Checked, RoundKind, Sum
from bitfleet.aggregator.rounds.merging import WeightChanges, checked_norm
from bitfleet.aggregator.rounds.moves import move
from bitfleet.aggregator.scheduler import quarantine, tasks
from bitfleet.aggregator.scheduler.ladder import fine_tuning, stages
from bitfleet.aggregator.scheduler.tasks import mean_loss, offer_of, tasks_of, terms_of
from bitfleet.aggregator.scheduler.view import Part
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model, Round, RoundState, Update
from bitfleet.aggregator.transport.leaves.messages import RoundTerms
from bitfleet.protocol import plugins
from bitfleet.protocol.codec.payload import CodedPayload, Content, Header, fp32_bytes, read, read_header
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import Malformed, Refusal, RemoteProtocolError
from bitfleet.protocol.model.precision import parse_several
from bitfleet.protocol.wire.messages import Manifest, Offer
from bitfleet.protocol.wire.tasks import content_of, update_architecture

# --- applying the `rates` policy to a round: its inputs from the store, and its decision ---
# Both are stored with the round, so a restart reaches the same decision. Aborted rounds and calibration rounds are not
# inputs, but their energy counts. Energy here is the modelled cost of updates and base models. Other downloads are only
# in the ledger, since no policy can change them.

SOME_PICTURES = 1
"""Any number above 0 means that an update has moments."""


def decide_rates(
    context: JobContext,
    number: int,
    model: GlobalModel,
    invited: Sequence[Device],
    names: str,
    *,
    among_others: bool = False,
) -> dict[str, Any]:
    """Choose the codecs for round `number`, in the form stored with the round. Empty for fixed rates.

    `names` are the precisions whose profiles an update has. `among_others` means that the round fine-tunes a rung.
    Each such training has its own history and budget, since its updates begin large again.

    Raises:
        BudgetError: nothing fits the budget.
    """
    job = context.job
    if job.rates == FIXED or not invited:
        return {}
    weights = spreads_of_model(model.network, model.shared)
    side = side_bytes(model.architecture, names, SOME_PICTURES)
    with context.store.reading() as session:
        if among_others:
            earlier, left = _rounds_of_training(session, model, names)
        else:
            earlier = session.scalars(select(Round).where(Round.number < number).order_by(Round.number)).all()
            left = job.rounds and max(job.rounds - number, 0) + 1
        spent = {row.number: row.coding.get("air_mj") or air_mj(session, job, row.number) for row in earlier}
        merged = [_merged_round(session, row, *spent[row.number]) for row in earlier if "updates" in row.coding]
        members = len(devices.members(session))
    samples = [device.info.samples for device in invited]
    upcoming = NextRound(weights, samples, [job.distance_km] * len(invited), [job.distance_km] * members, left, side)
    rates = choose_rates(policy(job.rates, job.recipe, job.downlink), merged, upcoming, sum(map(sum, spent.values())))
    ups = dict(zip((device.id for device in invited), rates.up, strict=True))
    return {**asdict(rates), "up": ups, "weights": to_plain(weights)}


def _rounds_of_training(session: JobSession, model: GlobalModel, names: str) -> tuple[Sequence[Round], int]:
    """Return the merged rounds of the training that has made a model, and how many are left. A new one has `ROUNDS`."""
    for row in versions.candidates(session):
        if stages.of(row) is not Stage.TRAINING or backbone.precision_at(row) != parse_several(names)[0]:
            continue
        if terms_of(session.get_one(Round, row.version)).architecture == model.architecture:
            place = fine_tuning.next_schedule(session, row)
            merged = [session.get_one(Round, number) for number in row.trained_in[-place.done :]]
            return list(filter(_has_policy_rates, merged)), place.rounds - place.done
    return [], ROUNDS


def _has_policy_rates(current: Round) -> bool:
    """Whether a round's coding is that of a policy, and not of its devices' budgets."""
    return "weights" in current.coding


def _coding_with_updates(session: JobSession, job: Job, merged: Round, spreads: Spreads) -> dict[str, Any]:
    """Add the spreads of a closed round's updates, and its final energy, to its stored coding."""
    if not spreads:
        return merged.coding
    offered_in = terms_of(merged).first_round or merged.number  # a paused round is merged under a later number
    return {**merged.coding, "updates": to_plain(spreads), "air_mj": air_mj(session, job, offered_in)}


def air_mj(session: JobSession, job: Job, number: int) -> tuple[float, float]:
    """Return the modelled uplink and downlink energy of a round's updates and base models in a radio cell."""
    distance_km = job.distance_km
    sent = session.scalars(select(Update.payload_bytes).where(Update.round == number)).all()
    offers = [offer_of(task) for task in tasks_of(session, number)]
    common = {offer.newest.digest: offer.newest.payload_bytes for offer in offers if offer.broadcast}
    alone = [offer.newest.payload_bytes for offer in offers if not offer.broadcast]
    down_mj = sum(CHANNEL.down_mj(size, [distance_km]) for size in [*common.values(), *alone])
    return sum(CHANNEL.up_mj(size, distance_km) for size in sent), down_mj


def _merged_round(session: JobSession, row: Round, up_mj: float, down_mj: float) -> MergedRound:
    coding = row.coding
    rates = Rates(tuple(coding["up"].values()), coding["down"], coding["reason"], coding["up_step"])
    loss = mean_loss(session, row.number)
    return MergedRound(rates, from_plain(coding["weights"]), from_plain(coding["updates"]), loss, up_mj, down_mj)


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
        reach = self.reach if _has_policy_rates(current) else None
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
        current.coding = _coding_with_updates(session, self.context.job, current, self.reach.mean)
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
