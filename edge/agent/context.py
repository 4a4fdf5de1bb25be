"""The agent's components in groups, and the context and worker threads that all its handlers share.

Slow work (downloading, training, encoding, sending) runs on a worker thread, one function at a time. The result is
handled in the agent's own thread.
"""

import logging
import ssl
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar

from bitfleet.edge.agent.budgeting import Budgeting
from bitfleet.edge.agent.energy_ledger import EnergyLedger
from bitfleet.edge.agent.gates import Gate
from bitfleet.edge.agent.power import Power
from bitfleet.edge.agent.telemetry import RecentLog, Reporter
from bitfleet.edge.connection.downloads import Broadcasts, Downloads
from bitfleet.edge.connection.join import Renewal
from bitfleet.edge.connection.link import Link
from bitfleet.edge.connection.locator import Locator
from bitfleet.edge.connection.mqtt import Address, LinkError
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.measure.meters.base import Accuracy, Energy, Meter
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Journal, Lifecycle, check_move
from bitfleet.edge.storage.outbox import Outbox, Residuals
from bitfleet.edge.system.waiting import Waiting
from bitfleet.edge.training.process import Trainer
from bitfleet.protocol.wire.messages import Decline, Offer
from bitfleet.protocol.wire.signing import SigningKey, VerifyKey
from bitfleet.protocol.wire.topics import Topics

log = logging.getLogger(__name__)

_POLL_S: Final = 0.2
T = TypeVar("T")


@dataclass(frozen=True)
class Device:
    """The device's identity, settings and durable state. `key` signs its messages."""

    name: str
    config: Config
    journal: Journal
    key: SigningKey
    topics: Topics


@dataclass(frozen=True)
class Fleet:
    """How the device reaches its broker and aggregator. `server_key` verifies the aggregator's messages."""

    server_key: VerifyKey
    address: Address
    tls: Callable[[], ssl.SSLContext | None]
    renewal: Renewal
    locator: Locator


@dataclass(frozen=True)
class Work:
    """What a task uses, from downloading its input to storing its update."""

    folder: Path
    downloads: Downloads
    broadcasts: Broadcasts
    trainer: Trainer
    residuals: Residuals
    outbox: Outbox
    meter: Meter
    energy_ledger: EnergyLedger


@dataclass(frozen=True)
class Models:
    """The installed models, and the downloads of new ones."""

    folder: Path
    runtime: Runtime
    downloads: Downloads


@dataclass(frozen=True)
class Health:
    """Whether the device can work, and what it reports. `faults` lists what the user should repair, by part."""

    gates: Sequence[Gate]
    waiting: Waiting
    recent_log: RecentLog
    faults: dict[str, str]
    power: Power
    budgeting: Budgeting

    def gates_for(self, offer: Offer) -> Sequence[Gate]:
        return self.gates if offer.backbone else (*self.gates, self.power)


@dataclass(frozen=True, slots=True)
class Finished:
    """The event that a worker's function has returned or raised. The agent's thread passes it to `worker.finish`."""

    worker: "Worker"
    then: Callable[[Future[Any]], None]
    future: Future[Any]


class Worker:
    """A thread that runs one function at a time for the agent. `post` puts an event into the agent's inbox."""

    def __init__(self, name: str, post: Callable[[Any], None]) -> None:
        self._post = post
        self._pool = ThreadPoolExecutor(max_workers=1, thread_name_prefix=name)
        self._running: Future[Any] | None = None

    @property
    def busy(self) -> bool:
        """Whether a function is running or its result has not been handled yet."""
        return self._running is not None

    def run(self, function: Callable[[], T], then: Callable[[Future[T]], None]) -> None:
        """Run `function` on the worker thread, then call `then` in the agent's thread. The worker must be free."""
        assert self._running is None
        self._running = self._pool.submit(function)
        self._running.add_done_callback(lambda future: self._post(Finished(self, then, future)))

    def finish(self, finished: Finished) -> None:
        self._running = None
        finished.then(finished.future)

    def close(self, interrupt: Callable[[], None] = lambda: None) -> None:
        """Wait for the running function, and call `interrupt` repeatedly meanwhile."""
        while self._running is not None and not self._running.done():
            interrupt()
            wait([self._running], timeout=_POLL_S)
        self._pool.shutdown()


class Lane(Protocol):
    """A worker, and the state of the task that it serves."""

    worker: Worker

    @property
    def lifecycle(self) -> Lifecycle: ...

    def move(self, new: Lifecycle, **values: Any) -> None:
        """Change the state, and store `values` in the journal."""


class AgentContext:
    """What every handler in the agent's thread needs, and the main `Lane`. `fetcher` downloads models."""

    def __init__(self, device: Device, link: Link, reporter: Reporter, post: Callable[[Any], None]) -> None:
        self.device = device
        self.link = link
        self.reporter = reporter
        self.post = post
        self.journal = device.journal
        self.worker = Worker("work", post)
        self.fetcher = Worker("fetcher", post)

    @property
    def lifecycle(self) -> Lifecycle:
        return self.journal.record.lifecycle

    def move(self, new: Lifecycle, **values: Any) -> None:
        """Change the lifecycle state and other journal fields (`Journal.move`). An OSError leaves them unchanged."""
        self.reporter.progress = 0.0
        self.reporter.note_bytes()
        self.journal.move(new, **values)

    def announce(self) -> None:
        """Send birth and state again if connected; a new connection sends them anyway."""
        with suppress(LinkError):
            self.link.announce()

    def report_meter(self, health: Health, meter: Meter, energy: Energy) -> None:
        """Report that the meter has failed during a task, or works again."""
        if energy.note:
            self.reporter.note = f"energy is modelled: {energy.note}"
        if energy.note != health.faults.get("meter", "") and meter.description.accuracy is not Accuracy.MODEL:
            health.faults["meter"] = energy.note
            self.announce()

    def report_trainer(self, health: Health, problem: str) -> None:
        """Report that a GPU has failed, or trains again."""
        if problem != health.faults.get("trainer", ""):
            health.faults["trainer"] = problem
            self.announce()

    def decline(self, round_: int, decline: Decline) -> None:
        """Tell the aggregator why a task was not done."""
        try:
            self.link.send(self.device.topics.response(self.device.name, decline.task), decline)
        except LinkError as error:
            log.warning("device %s, round %d: could not send the reason: %s", self.device.name, round_, error)


class BackgroundLane:
    """The `Lane` of training in the background. Its state is not stored, and only a revocation affects the agent's."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self.worker = Worker("training", context.post)
        self.lifecycle = Lifecycle.IDLE

    def move(self, new: Lifecycle, **values: Any) -> None:
        check_move(self.lifecycle, new)
        if new is Lifecycle.REVOKED:
            self._context.move(new, **values)
        elif values:
            self._context.journal.change(**values)
        self.lifecycle = new
        self._context.reporter.training_lifecycle = new
        self._context.reporter.training_progress = 0.0
