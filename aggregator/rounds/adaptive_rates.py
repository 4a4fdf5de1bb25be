"""Apply the `rates` policy to a round: collect its inputs from the store, and record its decision.

Both are stored with the round, so a restart reaches the same decision. Aborted rounds and calibration rounds are not
inputs, but their energy counts. Energy here is the modelled cost of updates and base models. Other downloads are only
in the ledger, since no policy can change them.
"""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.model_states import Stage
from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.planner.bits.choice import CHANNEL, MergedRound, NextRound, choose_rates
from bitfleet.aggregator.planner.bits.policy import Rates, Spreads, from_plain, side_bytes, spreads_of_model, to_plain
from bitfleet.aggregator.planner.bits.rates import FIXED, policy
from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.aggregator.scheduler.ladder import fine_tuning, stages
from bitfleet.aggregator.scheduler.tasks import mean_loss, offer_of, tasks_of, terms_of
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Round, Update
from bitfleet.protocol.model.precision import parse_several

SOME_PICTURES = 1
"""Any number above 0 means that an update has moments."""


def decide(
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
            earlier, left = _of_training(session, model, names)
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


def _of_training(session: JobSession, model: GlobalModel, names: str) -> tuple[Sequence[Round], int]:
    """Return the merged rounds of the training that has made a model, and how many are left. A new one has `ROUNDS`."""
    for row in versions.candidates(session):
        if stages.of(row) is not Stage.TRAINING or backbone.precision_at(row) != parse_several(names)[0]:
            continue
        if terms_of(session.get_one(Round, row.version)).architecture == model.architecture:
            place = fine_tuning.next_schedule(session, row)
            merged = [session.get_one(Round, number) for number in row.trained_in[-place.done :]]
            return list(filter(is_decided, merged)), place.rounds - place.done
    return [], ROUNDS


def is_decided(current: Round) -> bool:
    """Whether a round's coding is that of a policy, and not of its devices' budgets."""
    return "weights" in current.coding


def with_updates(session: JobSession, job: Job, merged: Round, spreads: Spreads) -> dict[str, Any]:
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
