"""A fleet in one process: the real aggregator without a broker, sockets or a thread of its own, on a simulated clock.

Its devices do the agent's tasks (`answer`), or follow a script. `processes` is the other way to run a local fleet.
"""

import json
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import lru_cache
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from threading import Event
from types import MappingProxyType
from typing import Final, Protocol

from sqlalchemy import event
from sqlalchemy.orm import Session

from bitfleet.aggregator import config
from bitfleet.aggregator.config import Config
from bitfleet.aggregator.context import HoldOut, JobContext, ignore
from bitfleet.aggregator.errors import DISK_FULL, storage_failure
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.models import quantizing, versions
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.scheduler.ladder.wanted_sums import PACE_S
from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.server.assembly import assemble_fleet
from bitfleet.aggregator.server.job_loop import step
from bitfleet.aggregator.storage import outbox
from bitfleet.aggregator.storage.tables import MAIN, Export, Model
from bitfleet.edge.agent.preference import tries_pytorch
from bitfleet.edge.agent.tasks import STEPS, Encoded, Site
from bitfleet.edge.settings.config import ENGINE
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.edge.training.process import FeaturesRequest, TrainingRequest, threads_for
from bitfleet.edge.training.task import Report, Send, TrainingResult, read_result
from bitfleet.errors import Error
from bitfleet.protocol.codec.recipe import STAGES
from bitfleet.protocol.privacy import votes
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES, chunk_at, chunk_count
from bitfleet.protocol.wire.envelope import Stamp, seal
from bitfleet.protocol.wire.messages import Birth, EnergySource, Manifest, Message, Offer, State, Status
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.tasks import kind_of
from bitfleet.simulation.local.gpu import shared_gpu

# --- The key and messages of a device that has no agent of its own ---

PRECISIONS: Final = ("fp32", "W8A8", "W4A8", "W2A8", "W1A8")
BIRTH: Final = Birth(
    session=0,
    version="0.1.0",
    processor="virtual",
    cores=4,
    memory_bytes=1 << 30,
    trains=True,
    codecs=(*STAGES, votes.CAPABILITY),
    precisions=PRECISIONS,
    meters=(),
    samples=1,
    budget_j_per_day=0.0,
    inferences_per_day=1000,
    model_digest=b"",
    costs=(),
    packet_bytes=1 << 18,
)


@dataclass
class StandIn:
    """Signs a device's messages, with a key that follows from its name. `stamp` is that of its last message."""

    name: str
    stamp: Stamp = field(default_factory=lambda: Stamp(1, 0), kw_only=True)

    @property
    def key(self) -> SigningKey:
        return key_of(self.name)

    def seal(self, topic: str, message: Message, key: SigningKey | None = None) -> bytes:
        """Return the next message's envelope. Another `key` forges it."""
        self.stamp = replace(self.stamp, sequence=self.stamp.sequence + 1)
        return seal(message, topic=topic, sender=self.name, stamp=self.stamp, time_ms=0, key=key or self.key)


def manifest_of(offer: Offer, payload: bytes, samples: int, chunk_bytes: int = DEFAULT_CHUNK_BYTES) -> Manifest:
    """The manifest of an update, with invented loss, accuracy, time and energy."""
    return Manifest(
        task=offer.task,
        nonce=offer.nonce,
        round=offer.round,
        base=offer.base,
        digest=sha256(payload).digest(),
        payload_bytes=len(payload),
        chunk_bytes=chunk_bytes,
        samples=samples,
        loss=1.0,
        accuracy=0.5,
        train_s=1.0,
        energy_mj=2.0,
        energy_source=EnergySource.MODELLED,
    )


@lru_cache(maxsize=1024)
def key_of(name: str) -> SigningKey:
    return SigningKey(sha256(name.encode()).digest())


# --- The aggregator ---

SERVER_KEY: Final = SigningKey(bytes(range(32)))
"""No secret: no message leaves the process."""
_PROGRESS_S: Final = 0.2

Receiver = Callable[[str, Message], object]
"""Called with a device's name and a message for it. The name is empty if the message is for all devices."""
QuantizingProgress = Callable[[str, float], object]
"""Called with the rung that is being quantized, and the fraction that is done."""
FULL_BYTES: Final = 1 << 20
"""A disk with less free space than this is the likely cause of an error."""


@dataclass
class Clock:
    """A wall clock that may be set, and a monotonic one that only moves forward."""

    wall_s: float = 1.8e9
    steady_s: float = 50.0

    def wall(self) -> float:
        return self.wall_s

    def steady(self) -> float:
        return self.steady_s

    def pass_(self, seconds: float) -> None:
        self.wall_s += seconds
        self.steady_s += seconds


class Worker(Protocol):
    """A device that does the tasks that it is offered."""

    def work(self, offer: Offer, threads: int) -> object: ...


class Aggregator:
    """An aggregator in the state folder of its settings. Its caller takes the place of the coordinator and the broker.

    Args:
        clock: by default, a new one.
        on_message: gets what the aggregator sends.
        hold_outs: the test pictures, by job.
        inherits_classes: whether a new job takes the classes of a start file that bitfleet wrote.
        waits_for_space: whether `keep_free_mb` applies. Usually nobody would free up space while it waits.
    """

    def __init__(
        self,
        settings: Config,
        *,
        clock: Clock | None = None,
        on_message: Receiver = ignore,
        hold_outs: Mapping[str, HoldOut] = MappingProxyType({}),
        inherits_classes: bool = True,
        waits_for_space: bool = False,
    ) -> None:
        self.clock = clock or Clock()
        self._on_message = on_message
        self._hold_outs = hold_outs
        self._inherits_classes = inherits_classes
        self._waits_for_space = waits_for_space
        self._devices = dict[str, StandIn]()
        self._offers = dict[str, Offer]()
        self._woken = Event()
        self.open(settings)

    def open(self, settings: Config) -> None:
        """Start, or start again after `close`."""
        self.fleet = assemble_fleet(
            settings if self._waits_for_space else replace(settings, keep_free_mb=0),
            hold_outs=self._hold_outs,
            server_key=SERVER_KEY.public,
            clock=self.clock.wall,
            monotonic=self.clock.steady,
            inherits_classes=self._inherits_classes,
        )
        self.context = self.fleet.jobs[MAIN]
        self.blobs = self.fleet.blobs
        self.fleet.wake = self._woken.set
        self._may_have_messages = True
        event.listen(self.fleet.store.writer, "after_commit", self._on_commit)

    def close(self) -> None:
        self.fleet.store.close()

    # --- from devices ---

    def admit(self, *names: str) -> None:
        """Let devices join with one token. They are offline until they announce themselves."""
        token = joining.create_token(self.fleet, uses=len(names), ttl_s=60.0)
        for name in names:
            joining.join(self.fleet, device=name, public_key=key_of(name).public.raw, token=token)

    def receive(self, topic: str, data: bytes, at_s: float | None = None) -> None:
        """Handle what a device has published. `at_s` is when it arrived, on the monotonic clock."""
        handlers.on_message(self.fleet, topic, data, at_s)

    def join(self, name: str, birth: Birth) -> None:
        self.admit(name)
        self.announce(name, birth)

    def announce(self, name: str, birth: Birth) -> None:
        topics = self.fleet.topics
        self.receive_from(name, topics.device(name, "birth"), birth)
        self.receive_from(name, topics.device(name, "state"), State(Status.ONLINE, birth.session))

    def upload(self, name: str, offer: Offer, payload: bytes, report: Report) -> None:
        topics = self.fleet.topics
        manifest = replace(manifest_of(offer, payload, report.samples), loss=report.loss, accuracy=report.accuracy)
        if offer.most_steps:  # an invented time would change how the next round is divided
            manifest = replace(manifest, train_s=0.0)
        self.receive_from(name, topics.manifest(offer.shard, name, offer.task), manifest)
        for number in range(chunk_count(len(payload), manifest.chunk_bytes)):
            topic = topics.chunk(offer.shard, name, offer.task, number)
            self.receive(topic, chunk_at(payload, manifest.chunk_bytes, number))

    def receive_from(self, name: str, topic: str, message: Message) -> None:
        device = self._devices.setdefault(name, StandIn(name))
        self.receive(topic, device.seal(topic, message))

    # --- to devices ---

    def _on_commit(self, session: Session) -> None:
        self._may_have_messages |= outbox.POSTED in session.info or outbox.POSTED_MANY in session.info

    def deliver(self) -> bool:
        """Empty the outbox, and return whether it had any messages."""
        has_delivered = False
        while self._may_have_messages:  # a device may answer immediately
            self._may_have_messages = False
            with self.fleet.store.transaction() as session:
                rows = outbox.pending(session)
                outbox.done(session, *(row.id for row in rows))
            for row in rows:
                self.send(_addressee(row.topic), outbox.message_of(row))
                has_delivered = True
        return has_delivered

    def send(self, name: str, message: Message) -> None:
        if isinstance(message, Offer):
            self._offers[name] = message
        self._on_message(name, message)

    # --- steps ---

    def step_job(self, context: JobContext) -> bool:
        return step(context).has_moved

    def advance(self) -> bool:
        """Take one step in each job, and return whether any did something."""
        moved = [self.step_job(context) for context in self.fleet.jobs.values()]
        return any(moved)

    def run_until_idle(self) -> bool:
        """Go on until the fleet waits for its devices, the clock or quantizing. Return whether anything happened."""
        was_busy = False
        while any([self.advance(), self.deliver()]):
            was_busy = True
        return was_busy

    def finish_quantizing(self, on_progress: QuantizingProgress = ignore) -> bool:
        """Wait for networks that are being quantized, and return whether there were any."""
        busy = [context for context in self.fleet.jobs.values() if quantizing.is_running(context)]
        for context in busy:
            while under_way := quantizing.under_way(context):
                on_progress(*under_way)
                self._woken.wait(_PROGRESS_S)
                self._woken.clear()
                quantizing.collect(context)
        return bool(busy)

    # --- whole rounds ---

    def next_offers(self, on_quantizing: QuantizingProgress = ignore) -> dict[str, Offer]:
        """Advance until a round is collecting, and return its offers by device. Empty if the fleet is at rest."""
        self._offers = {}
        self.run_until_idle()
        while not self._offers:
            has_quantized = self.finish_quantizing(on_quantizing)
            if not has_quantized:
                self.clock.pass_(PACE_S + 1)
            has_moved = self.run_until_idle()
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


def fleet_settings(folder: Path, start: Path | None = None, **job: object) -> config.Config:
    job = {"gather_s": 0.0, "training_share": 0.0, "classifier": "solved", **job}
    return config.load(environment={}, overrides={"state_dir": folder, "start": start, "job": job})


@contextmanager
def fleet_folder() -> Iterator[Path]:
    """Yield a temporary folder. If its disk fills up, say so: the aggregator's advice is about a running fleet."""
    with temporary_folder() as folder:
        try:
            yield folder
        except Exception as error:
            if shutil.disk_usage(folder).free < FULL_BYTES or storage_failure(error) == DISK_FULL:
                place = folder.parent
                raise Error(f"the disk of {place} is full: free 600 MB, or set TMPDIR to another folder") from error
            raise


def _addressee(topic: str) -> str:
    _, _, _, place, *rest = topic.split("/")
    return rest[0] if place == "d" else ""


def answer(
    site: Site, offer: Offer, send: Send = lambda _: None, threads: int = 1, trainer: str = ENGINE, pictures: int = 0
) -> tuple[Encoded, Report]:
    """Do a task as the agent does. `send` gets the trainer's progress and notes. Raises TrainerError or DataError."""
    steps = STEPS[kind_of(offer)]
    result = compute(steps.fetch(site, offer), send, threads, trainer, pictures)
    return steps.encode(site, offer, result), result.report


def compute(
    request: TrainingRequest | FeaturesRequest, send: Send, threads: int = 1, trainer: str = ENGINE, pictures: int = 0
) -> TrainingResult:
    """`trainer` is as in an agent's settings. Whether a GPU is faster depends on the number of `pictures`."""

    def compute_here() -> Path:
        import_module(request.module).answer(json.loads(request.to_json()), threads_for(request, threads), send)
        return request.result

    if isinstance(request, TrainingRequest) and tries_pytorch(trainer):
        return read_result(shared_gpu(trainer).train(request, pictures, threads, send, compute_here))
    return read_result(compute_here())
