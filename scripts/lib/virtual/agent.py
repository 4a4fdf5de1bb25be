"""One virtual device, without sockets or clock: messages in, messages out.

It behaves like `edge` on the wire: it starts a session on every connect, repeats a manifest until it has a receipt,
sends the requested chunks, and announces each new model in a birth message. Its updates depend on the offer alone, so
two runs of the same job send the same ones. Its outbox survives absences, as on a device's disk.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Final

import numpy as np

from bitfleet.edge.storage.journal import Lifecycle
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.model.architecture import Architecture, Role, Tensors
from bitfleet.protocol.model.precision import Precision, parse_several
from bitfleet.protocol.privacy import votes
from bitfleet.protocol.wire.chunks import UNASKED_BYTES, chunk_at, chunk_count, from_bitmap
from bitfleet.protocol.wire.envelope import open_envelope
from bitfleet.protocol.wire.messages import (
    TELEMETRY_S,
    Birth,
    Manifest,
    Message,
    ModelOffer,
    Need,
    Offer,
    Outcome,
    Receipt,
    ServerState,
    State,
    Status,
    Telemetry,
)
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.protocol.wire.tasks import update_architecture
from bitfleet.protocol.wire.topics import Topics
from bitfleet.simulation.local.in_process import BIRTH, StandIn, manifest_of
from virtual.ledger import Ledger

REPEAT_AFTER_S: Final = 2.0
"""Pause before a manifest is repeated; it doubles each time."""
LONGEST_REPEAT_S: Final = 60.0
DELTA: Final = 0.01
"""Standard deviation of an update's values, about that of a trained network's."""


def name_of(index: int) -> str:
    return f"v-{index:04d}"


@dataclass(frozen=True, slots=True)
class Outgoing:
    """A message to publish at QoS 1."""

    topic: str
    data: bytes
    retain: bool = False


@dataclass(slots=True)
class Entry:
    """An update without a receipt."""

    manifest: Manifest
    payload: bytes
    shard: str
    due_s: float
    pause_s: float = REPEAT_AFTER_S
    announced: bool = False

    @property
    def chunks(self) -> int:
        return chunk_count(len(self.payload), self.manifest.chunk_bytes)


@dataclass
class VirtualAgent(StandIn):
    """The device with this `index` in the fleet. It claims to have 50 + `index` pictures."""

    index: int
    topics: Topics
    ledger: Ledger
    server_key: VerifyKey | None = None
    session: int = 0
    reports: int = 0
    model_digest: bytes = b""
    telemetry_s: float = TELEMETRY_S
    """How often the aggregator wants telemetry."""
    outbox: dict[str, Entry] = field(default_factory=dict)
    done: set[str] = field(default_factory=set)
    """Tasks with a receipt."""
    working: dict[str, Offer] = field(default_factory=dict)
    """The offers that it works on: at most one in the background, and one other."""

    @property
    def samples(self) -> int:
        return 50 + self.index

    # --- connecting ---

    def join_request(self, token: str) -> dict[str, str]:
        """The body of `POST /api/v1/join`."""
        return {"device": self.name, "public_key": self.key.public.raw.hex(), "token": token}

    def will(self) -> Outgoing:
        """Start a session, and return the message that the broker publishes if the device vanishes."""
        self.session += 1
        return self._retained("state", State(Status.OFFLINE, self.session))

    def introduce(self) -> Iterator[Outgoing]:
        """Yield the messages that follow every connect, and make the whole outbox due."""
        yield from self._presence()
        self.hurry()

    def hurry(self) -> None:
        """Make all manifests in the outbox due immediately."""
        for entry in self.outbox.values():
            entry.due_s = 0.0
            entry.pause_s = REPEAT_AFTER_S

    # --- messages ---

    def on_message(self, topic: str, data: bytes, now_s: float) -> Iterator[Outgoing]:
        if topic != self.topics.round_state():  # that topic is only for people to read
            yield from self.on_opened(self.opened(topic, data), now_s)

    def on_opened(self, message: Message, now_s: float) -> Iterator[Outgoing]:
        """Answer a message whose signature was checked."""
        match message:
            case ServerState(online=True, telemetry_s=telemetry_s):
                self.telemetry_s = telemetry_s or TELEMETRY_S
                self.hurry()
            case Offer() as offer if offer.task in self.done:
                pass
            case Offer() as offer if offer.task in self.outbox:
                self.outbox[offer.task].due_s = now_s
            case Offer() as offer:
                self.ledger.offered(self.name, offer)
                others = {task: each for task, each in self.working.items() if each.background != offer.background}
                self.working = others | {offer.task: offer}
            case Need() as need if need.task in self.outbox:
                entry = self.outbox[need.task]
                entry.due_s = now_s + 2 * REPEAT_AFTER_S
                entry.pause_s = 2 * REPEAT_AFTER_S
                yield from self._chunks(entry, from_bitmap(need.missing, entry.chunks))
            case Receipt() as receipt if receipt.task in self.outbox:
                if receipt.digest == self.outbox[receipt.task].manifest.digest:
                    del self.outbox[receipt.task]
                    self.done.add(receipt.task)
                    self.ledger.receipted(self.name, receipt)
            case Receipt(outcome=Outcome.REFUSED) as receipt:
                self.working.pop(receipt.task, None)
            case ModelOffer() as model if model.digest != self.model_digest:
                self.model_digest = model.digest
                yield from self._presence()

    def train(self, offer: Offer) -> None:
        """Put the update that an offer asks for into the outbox."""
        del self.working[offer.task]
        payload = self.payload_for(offer)
        self.outbox[offer.task] = Entry(manifest_of(offer, payload, self.samples), payload, offer.shard, due_s=0.0)

    def payload_for(self, offer: Offer) -> bytes:
        return update_for(offer, self.samples)

    def due(self, now_s: float) -> Iterator[Outgoing]:
        """Yield the manifests that are due, and the chunks that are sent without a request."""
        for task, entry in self.outbox.items():
            if now_s >= entry.due_s:
                entry.due_s = now_s + entry.pause_s
                entry.pause_s = min(2 * entry.pause_s, LONGEST_REPEAT_S)
                self.ledger.sent(self.name, entry.manifest)
                unasked = not entry.announced and len(entry.payload) <= UNASKED_BYTES
                topic = self.topics.manifest(entry.shard, self.name, task)
                yield self.sealed(topic, replace(entry.manifest, unasked=unasked))
                entry.announced = True
                yield from self._chunks(entry, range(entry.chunks if unasked else 0))

    def _chunks(self, entry: Entry, numbers: Iterable[int]) -> Iterator[Outgoing]:
        for number in numbers:
            topic = self.topics.chunk(entry.shard, self.name, entry.manifest.task, number)
            yield Outgoing(topic, chunk_at(entry.payload, entry.manifest.chunk_bytes, number))

    def report(self) -> Outgoing:
        self.reports += 1
        return self.sealed(self.topics.device(self.name, "tele"), self.telemetry())

    def telemetry(self) -> Telemetry:
        """Like a real agent, it names its work in the background only while it has no other."""
        offers = sorted(self.working.values(), key=lambda offer: offer.background)
        if offers:
            lifecycle, task = Lifecycle.TRAINING, offers[0].task
        elif self.outbox:
            lifecycle, task = Lifecycle.AWAIT_RECEIPT, next(iter(self.outbox))
        else:
            lifecycle, task = Lifecycle.IDLE, ""
        return Telemetry(lifecycle.value, task, 0.0, 1000 * self.reports, 0, 0, 0.0)

    def birth(self) -> Birth:
        return replace(BIRTH, session=self.session, samples=self.samples, model_digest=self.model_digest)

    def _presence(self) -> Iterator[Outgoing]:
        yield self._retained("birth", self.birth())
        yield self._retained("state", State(Status.ONLINE, self.session))

    def _retained(self, leaf: str, message: Message) -> Outgoing:
        return replace(self.sealed(self.topics.device(self.name, leaf), message), retain=True)

    def sealed(self, topic: str, message: Message) -> Outgoing:
        return Outgoing(topic, self.seal(topic, message))

    def opened(self, topic: str, data: bytes) -> Message:
        return open_envelope(data, topic=topic, key_of=lambda _: self.server_key).message


def update_for(offer: Offer, samples: int) -> bytes:
    """An update that depends on the offer and the number of samples alone."""
    rng = np.random.default_rng(offer.seed)
    architecture = update_architecture(offer)
    tensors = invented_tensors(networks.parse(architecture), parse_several(offer.precision), rng)
    if offer.clip:
        header = Header(offer.architecture, offer.recipe, offer.precision, Content.VOTES, pictures=0)
        return votes.encode(header, votes.cast(header, tensors, offer.clip, offer.vote_step, rng.bytes))
    content = Content.DELTA if offer.epochs else Content.PROFILES
    header = Header(architecture, offer.recipe, offer.precision, content, samples, offer.codec_seed)
    return encode(header, tensors, rng, offer.codec_steps)


def invented_tensors(network: Architecture, precisions: Iterable[Precision], rng: np.random.Generator) -> Tensors:
    """Small random deltas, and moments of a plausible size."""
    tensors = {}
    for spec in network.tensors(*precisions):
        values = rng.normal(scale=DELTA, size=spec.shape)
        tensors[spec.name] = (1.0 + np.abs(values) if spec.role is Role.VARIANCE else values).astype(np.float32)
    return tensors
