"""The real aggregator and the agent's tasks in one process: no broker, no sockets, and a simulated clock."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from importlib import import_module
from itertools import count
from typing import Protocol

from bitfleet.aggregator.config import Config
from bitfleet.aggregator.context import ignore
from bitfleet.aggregator.ladder.sums.wanted_sums import PACE_S
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.models import quantizing, versions
from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.server.assembly import assemble_fleet
from bitfleet.aggregator.storage.tables import MAIN, TOP_RUNG, Export, Model
from bitfleet.edge.daemon.tasks import STEPS, Encoded, Site
from bitfleet.edge.training.process import FeaturesRequest, TrainingRequest, threads_for
from bitfleet.edge.training.task import Report, Send, TrainingResult, read_result
from bitfleet.local.stand_in import key_of, manifest_of
from bitfleet.local.stepper import Clock, QuantizingProgress, Stepper
from bitfleet.protocol.wire.chunks import chunk_at, chunk_count
from bitfleet.protocol.wire.envelope import Stamp, seal
from bitfleet.protocol.wire.messages import Birth, Message, Offer, State, Status
from bitfleet.protocol.wire.tasks import kind_of


class Worker(Protocol):
    """A device that does the tasks that it is offered."""

    def work(self, offer: Offer, threads: int) -> object: ...


class Aggregator:
    """An aggregator in the state folder of its settings, and what devices need to talk to it."""

    def __init__(self, settings: Config, *, inherits_classes: bool = True) -> None:
        self._inherits_classes = inherits_classes
        self._clock = Clock()
        self._sequence = count(1)
        self._offers = dict[str, Offer]()
        self.open(settings)

    def open(self, settings: Config) -> None:
        """Start, or start again after `close`."""
        fleet = assemble_fleet(
            replace(settings, keep_free_mb=0),  # nobody would free up space while it waits
            server_key=key_of("aggregator").public,
            clock=self._clock.wall,
            monotonic=self._clock.steady,
            inherits_classes=self._inherits_classes,
        )
        self.context = fleet.jobs[MAIN]
        self.blobs = fleet.blobs
        self._topics = fleet.topics
        self._stepper = Stepper(fleet, self._receive)

    def close(self) -> None:
        self.context.store.close()

    def join(self, name: str, birth: Birth) -> None:
        token = joining.create_token(self.context.fleet, uses=1, ttl_s=60.0)
        joining.join(self.context.fleet, device=name, public_key=key_of(name).public.raw, token=token)
        self.announce(name, birth)

    def announce(self, name: str, birth: Birth) -> None:
        self._send(name, self._topics.device(name, "birth"), birth)
        self._send(name, self._topics.device(name, "state"), State(Status.ONLINE, birth.session))

    def upload(self, name: str, offer: Offer, payload: bytes, report: Report) -> None:
        manifest = replace(manifest_of(offer, payload, report.samples), loss=report.loss, accuracy=report.accuracy)
        if offer.most_steps:  # an invented time would change how the next round is divided
            manifest = replace(manifest, train_s=0.0)
        self._send(name, self._topics.manifest(offer.shard, name, offer.task), manifest)
        for number in range(chunk_count(len(payload), manifest.chunk_bytes)):
            topic = self._topics.chunk(offer.shard, name, offer.task, number)
            handlers.on_message(self.context.fleet, topic, chunk_at(payload, manifest.chunk_bytes, number))

    def _send(self, name: str, topic: str, message: Message) -> None:
        stamp = Stamp(1, next(self._sequence))
        data = seal(message, topic=topic, sender=name, stamp=stamp, time_ms=0, key=key_of(name))
        handlers.on_message(self.context.fleet, topic, data)

    def _receive(self, name: str, message: Message) -> None:
        if isinstance(message, Offer):
            self._offers[name] = message

    def next_offers(self, on_quantizing: QuantizingProgress = ignore) -> dict[str, Offer]:
        """Advance until a round is collecting, and return its offers by device. Empty if the fleet is at rest."""
        self._offers = {}
        self._stepper.run_until_idle()
        while not self._offers:
            has_quantized = self._stepper.finish_quantizing(on_quantizing)
            if not has_quantized:
                self._clock.pass_(PACE_S + 1)
            has_moved = self._stepper.run_until_idle()
            if not (has_moved or has_quantized or quantizing.is_running(self.context)):
                break
        return self._offers

    def made(self, rung: str) -> tuple[Model, Export] | None:
        """Return a rung's version and file, even if the fleet withholds it. None if it was not made."""
        with self.context.store.reading() as session:
            released = versions.released(session)
            version = released.get(rung, released[TOP_RUNG])
            file = session.get(Export, (version.version, rung))
        return (version, file) if file and version.held_out else None

    def rounds(self, devices: Mapping[str, Worker]) -> Iterator[dict[str, Offer]]:
        """Yield each round's offers, and then let the devices work on them, until the fleet is at rest."""
        while offers := self.next_offers():
            yield offers
            for name, offer in offers.items():
                devices[name].work(offer, threads=1)

    def settle(self, devices: Mapping[str, Worker]) -> list[dict[str, Offer]]:
        """Let the devices work until the fleet is at rest. Return the offers of each round."""
        return list(self.rounds(devices))


def answer(site: Site, offer: Offer, send: Send = lambda _: None, threads: int = 1) -> tuple[Encoded, Report]:
    """Do a task as the agent does. `send` gets the trainer's progress and notes. Raises TrainerError or DataError."""
    steps = STEPS[kind_of(offer)]
    result = compute(steps.fetch(site, offer), send, threads)
    return steps.encode(site, offer, result), result.report


def compute(request: TrainingRequest | FeaturesRequest, send: Send, threads: int = 1) -> TrainingResult:
    import_module(request.module).answer(json.loads(request.to_json()), threads_for(request, threads), send)
    return read_result(request.result)
