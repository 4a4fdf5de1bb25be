"""Scripted devices for an aggregator in this process, which act only when a test tells them to, and shortcuts."""

import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from sqlalchemy import select, text
from support.inputs.strategies import SHALLOW, SMALL
from virtual.agent import invented_tensors

from bitfleet.aggregator import rounds
from bitfleet.aggregator.config import KEEP, Config, SecondaryJob
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.storage.blobs import Keep
from bitfleet.aggregator.storage.tables import MAIN, Device, RefusalCount, Round, Task, Update
from bitfleet.edge.agent.tasks import masked_sums_of
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Header, decode, encode
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import Precision, parse_several
from bitfleet.protocol.wire.chunks import chunk_at, chunk_count, from_bitmap
from bitfleet.protocol.wire.messages import (
    Cost,
    Decline,
    DeclineReason,
    EnergySource,
    Manifest,
    Message,
    Need,
    Offer,
    Receipt,
    State,
    Status,
)
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.tasks import TaskKind, base_content_of, content_of, kind_of, update_architecture
from bitfleet.protocol.wire.topics import Topics
from bitfleet.simulation.local.in_process import BIRTH, PRECISIONS, Aggregator, Clock, StandIn, manifest_of

JOB = Job(architecture=SHALLOW.spec, rounds=1, deadline_s=100.0, extension_s=20.0, min_devices=1, recipe="sign")
TOPICS = Topics("test")
COSTS = tuple(
    Cost(name, latency_ms, 1.0, EnergySource.MODELLED)
    for name, latency_ms in (("W8A8", 8.0), ("W4A8", 4.0), ("W2A8", 2.0), ("W1A8", 1.0))
)
"""The costs of devices on which fewer bits are faster."""
ONE_CHUNK = 65_536
"""Each chunk is a transaction, and other tests cover how they are joined."""
STRAIGHT = ["planned", "offered", "collecting", "merging", "validating", "committed", "announced"]
"""The states of a round in which everyone delivers."""


@dataclass
class ScriptedDevice(StandIn):
    """A device with its own key and counters, which acts only when a test tells it to."""

    fleet: "Fleet"
    samples: int = 100
    precisions: tuple[str, ...] = PRECISIONS
    birth: dict[str, Any] = field(default_factory=dict)
    inbox: list[Message] = field(default_factory=list)
    session: int = 0
    add_up: Callable[[Offer], bytes] | None = None
    """Computes the sums over its pictures (`solved_fleet`)."""

    def send(self, topic: str, message: Message, *, key: SigningKey | None = None, at_s: float | None = None) -> bytes:
        """Seal and deliver a message; returns the bytes, for replays."""
        data = self.seal(topic, message, key)
        self.fleet.aggregator.receive(topic, data, at_s)
        return data

    def connect(self) -> None:
        """A new session: birth and state, as on every connect."""
        self.session += 1
        self.say_birth()
        self.say_state(Status.ONLINE)

    def say_birth(self, **changes: Any) -> None:
        self.birth |= changes
        standard = replace(
            BIRTH,
            session=self.session,
            processor="test",
            cores=1,
            precisions=self.precisions,
            costs=COSTS,
            samples=self.samples,
            packet_bytes=1 << 20,
        )
        self.send(TOPICS.device(self.name, "birth"), replace(standard, **self.birth))

    def say_state(self, status: Status, session: int | None = None) -> None:
        self.send(TOPICS.device(self.name, "state"), State(status, self.session if session is None else session))

    def take(self, kind: type[Any]) -> list[Any]:
        """Every message of a kind that has arrived, removed from the inbox."""
        found = [message for message in self.inbox if isinstance(message, kind)]
        self.inbox = [message for message in self.inbox if not isinstance(message, kind)]
        return found

    @property
    def has_offer(self) -> bool:
        return any(isinstance(message, Offer) for message in self.inbox)

    def offer(self) -> Offer:
        """The newest offer."""
        offers = self.take(Offer)
        assert offers, f"{self.name} has no offer"
        newest: Offer = offers[-1]
        return newest

    def receipt(self) -> Receipt:
        """The newest receipt, after delivery."""
        self.fleet.deliver()
        receipts = self.take(Receipt)
        assert receipts, f"{self.name} has no receipt"
        newest: Receipt = receipts[-1]
        return newest

    def train(self, offer: Offer, spoil: Callable[[Tensors], object] = len, **header: Any) -> bytes:
        """Invent an update that depends only on the offer: small random deltas, and plausible moments."""
        base = decode(self.fleet.shared.blobs.get(offer.base.hex()))
        assert base.header.content is base_content_of(offer)
        content = content_of(replace(offer, clip=0.0))
        architecture = update_architecture(offer)
        fields = Header(architecture, offer.recipe, offer.precision, content, self.samples, offer.codec_seed)
        precisions, network = parse_several(offer.precision), networks.parse(architecture)
        tensors = delta_tensors(*precisions, seed=offer.seed, network=network)
        spoil(tensors)
        return encode(replace(fields, **header), tensors, np.random.default_rng(offer.seed))

    def manifest(self, offer: Offer, payload: bytes, **changes: Any) -> Manifest:
        return replace(manifest_of(offer, payload, self.samples, chunk_bytes=1024), **changes)

    def announce(self, manifest: Manifest, at_s: float | None = None) -> bytes:
        return self.send(TOPICS.manifest("0", self.name, manifest.task), manifest, at_s=at_s)

    def send_chunk(self, task: str, payload: bytes, number: int, chunk_bytes: int = 1024) -> None:
        topic = TOPICS.chunk("0", self.name, task, number)
        self.fleet.aggregator.receive(topic, chunk_at(payload, chunk_bytes, number))

    def upload(self, offer: Offer, payload: bytes, **changes: Any) -> None:
        """Manifest and every chunk."""
        manifest = self.manifest(offer, payload, **changes)
        self.announce(manifest)
        for number in range(chunk_count(len(payload), manifest.chunk_bytes)):
            self.send_chunk(offer.task, payload, number, manifest.chunk_bytes)

    def deliver_update(self) -> Receipt:
        """Take the offer, train or add up, upload, and return the receipt."""
        offer = self.offer()
        if kind_of(offer) is TaskKind.SUM:
            assert self.add_up is not None
            payload, changes = self.add_up(offer), dict[str, Any]()
            if offer.helpers:
                payload, seeds = masked_sums_of(offer, payload, "test", self.name, self.key)
                changes = {"samples": 1, "seeds": seeds}
            self.upload(offer, payload, loss=0.0, accuracy=0.0, chunk_bytes=ONE_CHUNK, **changes)
        else:
            self.upload(offer, self.train(offer), chunk_bytes=ONE_CHUNK)
        return self.receipt()

    def decline(self, offer: Offer, retry_after_s: float = 0.0, reason: DeclineReason = DeclineReason.BUSY) -> None:
        message = Decline(offer.task, reason, reason.value, retry_after_s)
        self.send(TOPICS.response(self.name, offer.task), message)

    def missing(self, payload: bytes) -> list[int]:
        """The chunks the newest Need asks for."""
        self.fleet.deliver()
        return list(from_bitmap(self.take(Need)[-1].missing, chunk_count(len(payload), 1024)))


def delta_tensors(*precisions: Precision, seed: int, network: Architecture = SMALL) -> Tensors:
    return invented_tensors(network, precisions, np.random.default_rng(seed))


def settings_of(
    folder: Path, jobs: Mapping[str, Job], start: Path | None = None, keep: Keep = KEEP, **settings: Any
) -> Config:
    """The settings of a fleet with the tests' name. All its jobs get `start`."""
    others = {name: SecondaryJob(job, start=start) for name, job in jobs.items() if name != MAIN}
    usual = {"fleet": TOPICS.fleet, "keep_free_mb": 0, "keep_rounds": keep.rounds, "keep_mb": keep.mb}
    return Config(jobs[MAIN], others, state_dir=folder, start=start, **usual | settings)


class Fleet:
    """An aggregator in a folder, together with its devices and a record of its transitions.

    `surroundings` are a `hold_out` for all jobs, and the arguments of `settings_of`.
    """

    def __init__(
        self,
        folder: Path,
        job: Job = JOB,
        jobs: Mapping[str, Job] | None = None,
        database: str = "",
        clock: Clock | None = None,
        **surroundings: Any,
    ) -> None:
        self.folder, self.job, self.surroundings = folder, job, surroundings
        self.database = database
        self.jobs = {MAIN: job, **(jobs or {})}
        self.clock = clock or Clock()
        self.devices: dict[str, ScriptedDevice] = {}
        self.transitions: list[tuple[int, str]] = []
        self._open()

    def _open(self) -> None:
        others = dict(self.surroundings)
        hold_out = others.pop("hold_out", None)
        self.aggregator = Aggregator(
            settings_of(self.folder, self.jobs, database=self.database, **others),
            clock=self.clock,
            on_message=self._receive,
            hold_outs=dict.fromkeys(self.jobs, hold_out) if hold_out else {},
            waits_for_space=True,
        )
        self.context = self.aggregator.context
        self.shared.on_transition = lambda _, number, state: self.transitions.append((number, state.value))

    @property
    def shared(self) -> FleetContext:
        """What all jobs of the fleet share."""
        return self.context.fleet

    def restart(self) -> None:
        """Simulate a crash and restart: only the disk survives, and the monotonic clock is reset."""
        self.aggregator.close()
        self.clock.steady_s = 1.0
        self._open()

    def upgrade(self) -> None:
        """Restart, and migrate the rows as if schema 18 had stored them."""
        with self.shared.store.transaction() as session:
            session.execute(text("UPDATE alembic_version SET version_num = '18'"))
        self.restart()

    def copied(self, folder: Path) -> "Fleet":
        """Close this fleet, and return a copy that continues in another folder."""
        self.aggregator.close()
        other = Fleet(Path(shutil.copytree(self.folder, folder)), self.job, self.jobs, **self.surroundings)
        other.devices = {name: replace(device, fleet=other) for name, device in self.devices.items()}
        return other

    def join(self, *names: str, **options: Any) -> list[ScriptedDevice]:
        """New devices that join with a token, but do not connect yet."""
        self.aggregator.admit(*names)
        self.devices |= {name: ScriptedDevice(name, self, **options) for name in names}
        return [self.devices[name] for name in names]

    def connected(self, *names: str, **options: Any) -> list[ScriptedDevice]:
        """New devices that join and connect."""
        devices = self.join(*names, **options)
        for device in devices:
            device.connect()
        return devices

    def _receive(self, name: str, message: Message) -> None:
        if name in self.devices:
            self.devices[name].inbox.append(message)

    def deliver(self) -> bool:
        return self.aggregator.deliver()

    def advance(self) -> bool:
        return self.aggregator.advance()

    def run(self) -> None:
        self.aggregator.run_until_idle()

    def run_and_quantize(self) -> None:
        self.run()
        while self.aggregator.finish_quantizing():
            self.run()

    def until(self, state: str) -> None:
        """Advance and deliver until the current round is in a state."""
        for _ in range(20):
            if self.state() == state:
                return
            rounds.advance(self.context)
            if self.state() != state:
                self.deliver()
        raise AssertionError(f"the round is {self.state()}, and does not become {state}")

    def complete(self) -> None:
        """Let every device with an offer deliver its update, and run the round to its end."""
        self.run()
        for device in self.devices.values():
            if device.has_offer:
                device.deliver_update()
        self.run()

    def state(self) -> str:
        """The current round's state."""
        with self.context.store.reading() as session:
            row = session.scalar(select(Round).order_by(Round.number.desc()).limit(1))
            return row.state.value if row else "none"

    def states(self, number: int = 1) -> list[str]:
        """Every state that a round has been in."""
        return [state for round_number, state in self.transitions if round_number == number]

    def rows(self, table: type[Any]) -> list[Any]:
        with self.context.store.reading() as session:
            return list(session.scalars(select(table)))

    def device(self, name: str) -> Device:
        with self.context.store.reading() as session:
            return session.get_one(Device, name)

    def tasks(self) -> dict[str, str]:
        """Task states by device. If a device had several tasks, the newest counts."""
        return {task.device: task.state.value for task in self.rows(Task)}

    def refusals(self) -> dict[tuple[str, str], int]:
        return {(row.device, row.refusal): row.count for row in self.rows(RefusalCount)}

    def accepted(self) -> list[str]:
        return sorted(update.device for update in self.rows(Update) if update.accepted)

    def model(self) -> GlobalModel:
        with self.context.store.reading() as session:
            return self.context.models.read(versions.current(session).digest)

    def version(self) -> int:
        with self.context.store.reading() as session:
            return versions.current(session).version


Opener = Callable[..., Fleet]
"""The fixture `open_fleet`."""


def trained(fleet: Fleet) -> None:
    """Complete the only round with one device."""
    fleet.connected("a")
    fleet.run()
    fleet.devices["a"].deliver_update()
    fleet.run()
    assert fleet.state() == "announced"


def collecting(open_fleet: Opener, *names: str, **job: Any) -> tuple[Fleet, list[ScriptedDevice]]:
    """A fleet whose first round is collecting, and its devices, which have their offers."""
    fleet = open_fleet(replace(JOB, **job))
    devices = fleet.connected(*names)
    fleet.run()
    assert fleet.state() == "collecting"
    return fleet, devices


def offered(fleet: Fleet, *names: str) -> list[tuple[ScriptedDevice, Offer]]:
    """Return devices (by default only `a`) and their offers for the first round."""
    devices = fleet.connected(*(names or ("a",)))
    fleet.run()
    return [(device, device.offer()) for device in devices]


def refused(device: ScriptedDevice, code: str) -> Receipt:
    """Return the newest receipt, and check that it is a rejection with `code` and a reason, and was counted."""
    receipt = device.receipt()
    assert (receipt.outcome, receipt.refusal) == ("refused", code), receipt.reason
    assert receipt.reason
    assert device.fleet.refusals()[device.name, code] >= 1
    return receipt
