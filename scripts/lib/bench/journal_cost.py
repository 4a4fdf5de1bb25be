"""Measures the aggregator's CPU time to receive an update, to merge it, and to handle a telemetry message.

It runs one round on a real disk. Virtual devices pass their messages to an aggregator in this process.
"""

from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from virtual.agent import Outgoing, VirtualAgent, name_of
from virtual.ledger import Ledger

from bench.harness import scratch, timed
from bench.merge_round import PRECISION, base_of
from bitfleet.aggregator import rounds
from bitfleet.aggregator.config import Config
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.server.messaging import BATCH
from bitfleet.protocol.codec.recipe import DEFAULT_RECIPE
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.messages import Message, Need, Offer, Receipt
from bitfleet.protocol.wire.topics import Topics
from bitfleet.simulation.local.in_process import Aggregator, Receiver

FLEET: Final = Topics("cost")
REPORTS: Final = 8
"""Telemetry messages per device."""


@dataclass(frozen=True, slots=True)
class Cost:
    """CPU milliseconds per update, and per telemetry message."""

    architecture: str
    updates: int
    payload_bytes: int
    ingest_ms: float
    merge_ms: float
    telemetry_ms: float


def journal_cost(architecture: str, updates: int) -> Cost:
    """Receive the given number of updates, and merge them from the journal."""
    agents = {name_of(index): VirtualAgent(name_of(index), index, FLEET, Ledger()) for index in range(updates)}
    answers = list[Outgoing]()
    with closing(_aggregator(scratch() / "cost", architecture, partial(_answer, agents, answers))) as aggregator:
        context = aggregator.context
        aggregator.admit(*agents)
        for agent in agents.values():
            agent.will()
            _receive(aggregator, agent.introduce())
        aggregator.run_until_idle()
        for agent in agents.values():
            agent.train(*agent.working.values())
        payload_bytes = max(len(entry.payload) for agent in agents.values() for entry in agent.outbox.values())
        ingest_ms = 1e3 * sum(_upload(aggregator, answers, agent) for agent in agents.values())
        rounds.advance(context)  # start merging, which fixes the round's set of updates
        merge_ms = 1e3 * timed(rounds.advance, context)[1]
        reports = [agent.report() for _ in range(REPORTS) for agent in agents.values()]
        telemetry_ms = 1e3 * timed(_receive_in_batches, aggregator, reports)[1] / len(reports)
    return Cost(architecture, updates, payload_bytes, ingest_ms / updates, merge_ms / updates, telemetry_ms)


def _aggregator(folder: Path, architecture: str, on_message: Receiver) -> Aggregator:
    job = Job(architecture, rounds=1, recipe=DEFAULT_RECIPE, precisions=(Precision.parse(PRECISION),), quorum=1.0)
    aggregator = Aggregator(Config(job, state_dir=folder, fleet=FLEET.fleet), on_message=on_message)
    context = aggregator.context
    with context.store.transaction() as session:  # give the model a profile, as in any round but the first
        first = versions.current(session)
        first.digest = context.models.write(base_of(architecture))
        first.precisions = [PRECISION]
    return aggregator


def _answer(agents: dict[str, VirtualAgent], answers: list[Outgoing], name: str, message: Message) -> None:
    if isinstance(message, Offer | Need | Receipt):
        answers.extend(agents[name].on_opened(message, 0.0))


def _receive(aggregator: Aggregator, messages: Iterable[Outgoing]) -> None:
    for message in messages:
        aggregator.receive(message.topic, message.data)


def _receive_in_batches(aggregator: Aggregator, messages: Sequence[Outgoing]) -> None:
    """Handle messages as the coordinator does."""
    for batch in (messages[begin : begin + BATCH] for begin in range(0, len(messages), BATCH)):
        with aggregator.fleet.store.together() as session:
            handlers.prefetch(session, aggregator.fleet, [message.topic for message in batch])
            _receive(aggregator, batch)


def _upload(aggregator: Aggregator, answers: list[Outgoing], agent: VirtualAgent) -> float:
    """Upload a device's update until it has a receipt; returns the aggregator's CPU seconds."""
    answers[:] = agent.due(0.0)
    spent_s = 0.0
    while answers:
        spent_s += timed(_receive, aggregator, answers)[1]
        answers.clear()
        aggregator.deliver()
    assert not agent.outbox, "no receipt came"
    return spent_s
