"""The base model of a round of training. One chain of steps lasts the whole training, even across pauses."""

from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import base_models
from bitfleet.aggregator.models.base_models import BaseModel
from bitfleet.aggregator.planner.bits.policy import Downlink
from bitfleet.aggregator.scheduler.tasks.planning import seed_of, terms_of
from bitfleet.aggregator.storage.job_state import stored_rounds
from bitfleet.aggregator.storage.tables import Model, Round
from bitfleet.protocol import networks
from bitfleet.protocol.codec.recipe import Recipe

FIRST: Final = Recipe.parse("ef+uniform:8")
"""Rounded to nearest and without an entropy coder, the first step follows from the rung's file by a weight patch."""


def make(context: JobContext, current: Round, base: Model, names: str, downlink: Downlink) -> BaseModel:
    """Devices keep only the base of their last round, so only the job's newest chain can go on.

    Another method begins a new chain, since older agents cannot follow steps of centres.
    """
    terms = terms_of(current)
    with context.store.reading() as session:
        newest = stored_rounds.newest_base_step(session)
        sent_in = session.get(Round, newest.round) if newest and newest.precision == names else None
        if sent_in is not None and terms_of(sent_in).method != terms.method:
            sent_in = None
        trained_in = None if base.released else session.get(Round, base.version)
        is_repeated = (
            sent_in is not None and sent_in.number != current.number and terms_of(sent_in).start == terms.start
        )
        if newest and is_repeated and downlink.by_steps and context.fleet.blobs.is_intact(newest.state):
            return base_models.stored(session, newest, is_new=False)
    has_same_start = (
        sent_in is not None and trained_in is not None and terms_of(sent_in).start == terms_of(trained_in).start
    )
    seed = seed_of(context.job, current.number, names)
    trained = networks.parse(terms.update_architecture)
    return base_models.make(
        context,
        current.number,
        names,
        terms.start,
        seed,
        downlink,
        anew=not has_same_start,
        whole=FIRST,
        trained=trained,
    )
