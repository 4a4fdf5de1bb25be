"""Rounds of a private job, in which devices send one noisy bit for each weight (`protocol.privacy.votes`)."""

from dataclasses import asdict
from typing import Any, Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs import privacy
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.privacy import Noise
from bitfleet.aggregator.merge.robust import Entry
from bitfleet.aggregator.rounds.kinds import weights
from bitfleet.aggregator.rounds.kinds.base import Checked, Collect, Sum
from bitfleet.aggregator.rounds.kinds.train import Train
from bitfleet.aggregator.rounds.merging import VoteCounts, with_derived_profiles
from bitfleet.aggregator.scheduler.view import Part, Step
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Round, RoundCode
from bitfleet.protocol.codec.payload import fp32_bytes
from bitfleet.protocol.privacy import masked_payloads, votes
from bitfleet.protocol.privacy.masks import Lanes, MaskedSum, lane_bits
from bitfleet.protocol.wire.messages import Manifest, Offer


class Votes(Sum):
    """How many devices voted 1 for each weight."""

    def __init__(self, context: JobContext, current: Round) -> None:
        super().__init__(context, current)
        self.votes = VoteCounts(context.job, _noise(current))

    def add(self, update: Part) -> None:
        self.votes.add(Entry(update.task, update.digest, update.samples), self.read)

    def lanes_in(self, device: str, payload: bytes) -> memoryview:  # noqa: ARG002
        return masked_payloads.read_masked_votes(payload, self.current.masks["lane_bits"])[1]

    def add_unmasked(self, total: MaskedSum, count: int) -> None:
        self.votes.counts.add_counts(total.counts(), count)


class Vote(Train):
    """Each round spends a part of the job's privacy budget."""

    name = RoundCode.VOTE

    def settings(self, job: Job) -> frozenset[str]:
        return super().settings(job) - {"norm_limit"}

    def prepare(self, context: JobContext, current: Round, step: Step) -> None:  # noqa: ARG002
        with context.store.reading() as session:
            noise = privacy.require_budget(session, context.job, current.number)
        current.votes = asdict(noise) if noise else {}

    def _fields(self, current: Round) -> dict[str, Any]:
        return {"clip": _noise(current).clip, "vote_step": _noise(current).step}

    def lanes(self, session: JobSession, job: Job, count: int) -> Lanes | None:  # noqa: ARG002
        return Lanes(privacy.values_of(job), lane_bits(count)) if job.helpers else None

    def why_unable(self, job: Job, device: Device) -> str:
        if votes.CAPABILITY not in device.info.codecs:
            return "its agent cannot vote, which the job's `private` needs"
        return super().why_unable(job, device)

    def check(self, context: JobContext, offer: Offer, manifest: Manifest, data: bytes) -> Checked:  # noqa: ARG002
        header = weights.checked_header(offer, data)
        if offer.helpers:
            masked_payloads.read_masked_votes(data, offer.lane_bits)
        else:
            votes.read(data)
        return Checked(fp32_bytes(header))

    def new_sum(self, context: JobContext, current: Round) -> Votes:
        return Votes(context, current)

    def finish(self, context: JobContext, current: Round, collect: Collect) -> None:
        collect(total := self.new_sum(context, current))
        base = weights.base_of(context, current)
        model, memory = weights.stepped(context, current, base, total.votes.applied_to(base))
        if not context.job.trains_classifier_alone:
            model = with_derived_profiles(model, context.job.precisions)
        weights.propose(context, total, model, memory)


VOTE: Final = Vote()


def _noise(current: Round) -> Noise:
    noise = Noise.stored(current.votes)
    assert noise is not None, "`prepare` stores it"
    return noise
