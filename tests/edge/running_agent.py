"""A whole agent in a thread of the test."""

import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import urllib3
from support.commands.edge_support import (
    DEVICE,
    LowJitter,
    ScriptedAggregator,
    write_digits,
)
from support.servers.mqtt_client import eventually

from bitfleet.edge.agent.assembly import assembled, open_journal
from bitfleet.edge.agent.loop import Agent
from bitfleet.edge.agent.provisioning import Provisioner
from bitfleet.edge.agent.uploader import Revoked
from bitfleet.edge.connection.membership import device_key
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Lifecycle
from bitfleet.edge.storage.outbox import Outbox


class Killed(BaseException):
    """The process is gone: nothing after this line happens."""


@dataclass
class Device:
    """A device's folder, and how to start an agent on it."""

    folder: Path
    aggregator: ScriptedAggregator
    states: list[Lifecycle] = field(default_factory=list)
    die_at: Lifecycle | None = None
    once: bool = False
    ended: list[BaseException] = field(default_factory=list)

    @property
    def config(self) -> Config:
        return Config(
            state_dir=self.folder, device=DEVICE, aggregator=self.aggregator.url, data=self.folder / "digits.npz"
        )

    @contextmanager
    def running(self, config: Config | None = None) -> Iterator[Agent]:
        """Run an agent for the duration of the block."""
        agents: list[Agent] = []
        thread = threading.Thread(target=self._run, args=(config or self.config, agents))
        thread.start()
        eventually(lambda: agents, "the agent")
        try:
            yield agents[0]
        finally:
            agents[0].stop()
            thread.join()

    def _run(self, config: Config, agents: list[Agent]) -> None:
        journal = open_journal(config, self._on_state)
        with urllib3.PoolManager() as http:
            key = device_key(self.folder)
            membership = Provisioner(config, journal, key, http, lambda _: False).membership()
            assert membership is not None
            with assembled(config, membership, journal, http, once=self.once) as parts:
                agents.append(Agent(parts, rng=LowJitter()))
                try:
                    agents[0].run()
                except (Killed, Revoked) as error:
                    self.ended.append(error)

    def _on_state(self, state: Lifecycle) -> None:
        self.states.append(state)
        if state is self.die_at:
            raise Killed

    def until(self, *states: Lifecycle) -> None:
        """Wait until these are the most recent states, in this order. The last one may be brief."""
        eventually(
            lambda: self.passed(states)[-len(states) :] == list(states),
            f"{states}, not {self.states}",
            within_s=60,
            pause_s=0.01,
        )

    def passed(self, states: Collection[Lifecycle]) -> list[Lifecycle]:
        """Return all states so far. AWAIT_RECEIPT is included only if it was requested."""
        return [state for state in self.states if state in states or state is not Lifecycle.AWAIT_RECEIPT]

    def pending(self) -> list[str]:
        return [entry.task for entry in Outbox(self.folder / "outbox", 1 << 30).pending()]


def fresh(folder: Path, aggregator: ScriptedAggregator) -> Device:
    """A device with pictures and a token."""
    folder.mkdir()
    write_digits(folder / "digits.npz")
    (folder / "token").write_text("secret")
    return Device(folder, aggregator)
