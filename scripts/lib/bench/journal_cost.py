"""Measures the aggregator's CPU time to receive an update, to merge it, and to handle a telemetry message.

It runs one round on a real disk. Virtual devices pass their messages to `handlers.on_message` without a broker.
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
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.members.joining import create_token, join
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.server.assembly import assemble_fleet
from bitfleet.aggregator.server.inbox import BATCH
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.storage.tables import MAIN
from bitfleet.local.stepper import Stepper
from bitfleet.protocol.codec.recipe import DEFAULT_RECIPE
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.messages import Message, Need, Offer, Receipt
from bitfleet.protocol.wire.topics import Topics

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
    context = _context(scratch() / "cost", architecture)
    with closing(context.store):
        agents = _members(context, updates)
        answers = list[Outgoing]()
        stepper = Stepper(context.fleet, partial(_answer, agents, answers))
        stepper.run_until_idle()
        for agent in agents.values():
            agent.train(*agent.working.values())
        payload_bytes = max(len(entry.payload) for agent in agents.values() for entry in agent.outbox.values())
        ingest_ms = 1e3 * sum(_upload(context, stepper, answers, agent) for agent in agents.values())
        rounds.advance(context)  # start merging, which fixes the round's set of updates
        merge_ms = 1e3 * timed(rounds.advance, context)[1]
        reports = [agent.report() for _ in range(REPORTS) for agent in agents.values()]
        telemetry_ms = 1e3 * timed(_receive_in_batches, context, reports)[1] / len(reports)
    return Cost(architecture, updates, payload_bytes, ingest_ms / updates, merge_ms / updates, telemetry_ms)


def _context(folder: Path, architecture: str) -> JobContext:
    job = Job(architecture, rounds=1, recipe=DEFAULT_RECIPE, precisions=(Precision.parse(PRECISION),), quorum=1.0)
    context = assemble_fleet(Config(job, state_dir=folder, fleet=FLEET.fleet)).jobs[MAIN]
    with context.store.transaction() as session:  # give the model a profile, as in any round but the first
        first = versions.current(session)
        first.digest = context.models.write(base_of(architecture))
        first.precisions = [PRECISION]
    return context


def _members(context: JobContext, count: int) -> dict[str, VirtualAgent]:
    token = create_token(context.fleet, uses=count, ttl_s=60.0)
    agents = {}
    for index in range(count):
        agent = VirtualAgent(name_of(index), index, FLEET, Ledger())
        join(context.fleet, device=agent.name, public_key=agent.key.public.raw, token=token)
        agent.will()
        _receive(context, agent.introduce())
        agents[agent.name] = agent
    return agents


def _answer(agents: dict[str, VirtualAgent], answers: list[Outgoing], name: str, message: Message) -> None:
    if isinstance(message, Offer | Need | Receipt):
        answers.extend(agents[name].on_opened(message, 0.0))


def _receive(context: JobContext, messages: Iterable[Outgoing]) -> None:
    for message in messages:
        handlers.on_message(context.fleet, message.topic, message.data)


def _receive_in_batches(context: JobContext, messages: Sequence[Outgoing]) -> None:
    """Handle messages as the coordinator does."""
    for batch in (messages[begin : begin + BATCH] for begin in range(0, len(messages), BATCH)):
        with context.fleet.store.together() as session:
            handlers.prefetch(session, context.fleet, [message.topic for message in batch])
            _receive(context, batch)


def _upload(context: JobContext, stepper: Stepper, answers: list[Outgoing], agent: VirtualAgent) -> float:
    """Upload a device's update until it has a receipt; returns the aggregator's CPU seconds."""
    answers[:] = agent.due(0.0)
    spent_s = 0.0
    while answers:
        spent_s += timed(_receive, context, answers)[1]
        answers.clear()
        stepper.deliver()
    assert not agent.outbox, "no receipt came"
    return spent_s
