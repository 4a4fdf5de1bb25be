"""Runs several hundred virtual devices in one process and one thread.

    python -m virtual.crowd PLAN.json

It reads commands from standard input: `churn` makes devices come and go, and `settle` brings them all back. With
`Plan.sums`, `relabel` changes the first device's pictures, and `reprice` makes every device's pictures dearer. After
`hold`, devices install no model until `fetch`, when they also download it. The crowd exits at the end of the input.
Once a second it prints its state:

    {"present": 480, "owed": 12, "agents": 500, "departures": 31}

Under churn, presences and absences alternate, with exponential lengths drawn from a seed. On average a fraction `share`
is away, so a presence lasts (1 − share) / share times as long as an absence. Half of the absences cut the connection,
and half leave it open and silent.
"""

import io
import json
import random
import selectors
import socket
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Final

import urllib3

from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.protocol.wire.topics import Topics
from virtual.agent import VirtualAgent, name_of
from virtual.ledger import Ledger
from virtual.member import Bases, Member
from virtual.summing import SummingAgent

TICK_S: Final = 0.1
"""How often devices check what is due."""
REPORT_INTERVAL_S: Final = 1.0
PING_INTERVAL_S: Final = 2.0
"""How often connections are checked."""
PARALLEL_JOINS: Final = 8
"""Devices that join at the same time."""
CONNECTS_PER_TICK: Final = 20
"""Connections that are started in one tick, which spreads out reconnects."""


class Churn:
    """Disconnects and reconnects members. On average a `share` of them is away, for `absence_s` at a time."""

    def __init__(self, share: float, absence_s: float, seed: int) -> None:
        self.share = share
        self.absence_s = absence_s
        self._rng = random.Random(seed)
        self.running = False
        self.departures = 0

    def begin(self, members: Sequence[Member], now_s: float) -> None:
        """Start the churn. A `share` of the members leaves immediately."""
        if not self.share:
            return
        self.running = True
        for member in members:
            member.leaves_at_s = now_s + (0.0 if self._rng.random() < self.share else self._presence_s())

    def end(self, members: Sequence[Member], now_s: float) -> None:
        """Stop the churn and bring all members back."""
        self.running = False
        for member in members:
            member.leaves_at_s = inf
            member.returns_at_s = min(member.returns_at_s, now_s + self._rng.uniform(0, 2))

    def move(self, members: Sequence[Member], now_s: float) -> list[Member]:
        """Disconnect the members that are due to leave, and return those that are due to reconnect."""
        back = []
        for member in members:
            if member.present and now_s >= member.leaves_at_s:
                silent = self._rng.random() < 0.5
                member.vanish(silent=silent)
                member.agent.ledger.moved(member.agent.name, "silent" if silent else "cut")
                self.departures += 1
                member.leaves_at_s, member.returns_at_s = inf, now_s + self._rng.expovariate(1 / self.absence_s)
                if not self.running:
                    member.returns_at_s = now_s
            elif now_s >= member.returns_at_s:
                member.returns_at_s = inf
                member.silent = False
                member.leaves_at_s = now_s + self._presence_s() if self.running else inf
                member.agent.ledger.moved(member.agent.name, "back")
                back.append(member)
        return back

    def _presence_s(self) -> float:
        return self._rng.expovariate(self.share / (1 - self.share) / self.absence_s)


@dataclass(frozen=True)
class Plan:
    """The settings of a crowd of `count` devices, numbered from `first`. `Churn` and `Member` explain the rest.

    Without a `token`, the devices must already be members of the fleet, and use the login in `broker_url_file`.
    """

    http: str
    broker_url_file: str
    fleet: str
    token: str
    server_key: str
    ledger: str
    first: int
    count: int
    churn: float = 0.0
    absence_s: float = 10.0
    training_s: float = 1.0
    seed: int = 0
    reports: bool = False
    """Whether devices send telemetry, as often as the aggregator asks."""
    sums: bool = False
    """Whether they are devices of a default fleet."""


class Crowd:
    """The event loop that serves all devices of the process."""

    def __init__(self, plan: Plan, ledger: Ledger) -> None:
        self._plan = plan
        self._http = urllib3.PoolManager(
            maxsize=PARALLEL_JOINS, timeout=20.0, retries=urllib3.Retry(8, backoff_factor=0.2)
        )
        self._bases = Bases(plan.http, self._http)
        self._selector = selectors.DefaultSelector()
        self._commands = io.FileIO(sys.stdin.fileno(), closefd=False)  # a buffer would hide lines from the selector
        self._ping_at_s = 0.0
        self._fetched_bytes = 0
        self._installing = list[tuple[Member, SummingAgent]]()
        self._watched: dict[int, tuple[socket.socket, int]] = {}
        self._churn = Churn(plan.churn, plan.absence_s, plan.seed + plan.first)
        self.members = [self._member(index, ledger) for index in range(plan.first, plan.first + plan.count)]

    def _member(self, index: int, ledger: Ledger) -> Member:
        plan = self._plan
        key = VerifyKey(bytes.fromhex(self._plan.server_key))
        agent = (SummingAgent if plan.sums else VirtualAgent)(
            name_of(index), index, Topics(plan.fleet), ledger, server_key=key
        )
        return Member(agent, self._bases, random.Random(index), plan.training_s)

    def join(self) -> None:
        """Give each device its broker and login."""
        if self._plan.token:
            with ThreadPoolExecutor(PARALLEL_JOINS) as pool:
                list(pool.map(self._join, self.members))
            return
        broker = BrokerUrl.parse(Path(self._plan.broker_url_file).read_text().strip())
        for member in self.members:
            member.broker = broker

    def _join(self, member: Member) -> None:
        agent = member.agent
        body = agent.join_request(self._plan.token)
        answer = self._http.request("POST", f"{self._plan.http}/api/v1/join", json=body)
        if answer.status != 201:
            sys.exit(f"{agent.name} cannot join: {answer.status} {answer.data.decode()[:300]}")
        member.broker = BrokerUrl.parse(answer.json()["broker"])

    def run(self) -> None:
        """Serve until the standard input ends."""
        now_s = time.monotonic()
        for member in self.members:
            member.connects_at_s = now_s
        self._selector.register(self._commands, selectors.EVENT_READ, None)
        tick_at_s = report_at_s = now_s
        while self._serve(TICK_S / 2):
            now_s = time.monotonic()
            if now_s >= tick_at_s:
                tick_at_s = now_s + TICK_S
                self._tick(now_s)
            if now_s >= report_at_s:
                report_at_s = now_s + REPORT_INTERVAL_S
                self._report()

    def _serve(self, timeout_s: float) -> bool:
        """Read and write sockets; False when the standard input has ended."""
        for key, events in self._selector.select(timeout_s):
            member: Member | None = key.data
            if member is None:
                if not self._run_command(self._commands.readline().decode().strip()):
                    return False
            elif (
                member.client is None
                or (events & selectors.EVENT_READ and member.client.loop_read())
                or (events & selectors.EVENT_WRITE and member.client.loop_write())
            ):  # paho returns an error code
                self._forget(member)
            else:
                self._watch(member)
        return True

    def _run_command(self, command: str) -> bool:
        now_s = time.monotonic()
        if command == "churn":
            self._churn.begin(self.members, now_s)
        if command == "settle":
            self._churn.end(self.members, now_s)
        summing = [(member, member.agent) for member in self.members if isinstance(member.agent, SummingAgent)]
        if command == "relabel":
            summing[0][0].send(summing[0][1].relabel())
            self._watch(summing[0][0])
        if command == "reprice":
            for member, agent in summing:
                member.send(agent.reprice())
                self._watch(member)
        if command == "hold":
            for _, agent in summing:
                agent.holds = True
        if command == "fetch":
            self._installing = summing
        return bool(command)

    def _install(self, member: Member, agent: SummingAgent) -> None:
        agent.holds = False
        if (offer := agent.offered) is not None:
            for path in f"{offer.digest.hex()}/patch/{agent.model_digest.hex()}", offer.held_out.hex():
                answer = self._http.request("GET", f"{self._plan.http}/api/v1/blobs/{path}")
                self._fetched_bytes += len(answer.data) if answer.status == 200 else offer.model_bytes
            member.send(agent.install(offer))
            self._watch(member)

    def _tick(self, now_s: float) -> None:
        for member in self._churn.move(self.members, now_s):
            member.cut()
            member.connects_at_s = now_s
        for member in self.members:
            if member.socket is None:
                self._unwatch(member)  # before a new connection gets the same number
        due = [member for member in self.members if now_s >= member.connects_at_s]
        for member in due[:CONNECTS_PER_TICK]:
            member.connect(now_s)
            self._watch(member)
        for member in self.members:
            if member.busy:
                member.tick(now_s)
                self._watch(member)
            if time.monotonic() > now_s + TICK_S:
                break  # large updates are slow to make: read the sockets first, and continue in the next tick
        while self._installing and time.monotonic() < now_s + TICK_S:
            self._install(*self._installing.pop())
        if now_s >= self._ping_at_s:
            self._ping_at_s = now_s + PING_INTERVAL_S
            self._ping()

    def _ping(self) -> None:
        """Send pings, and find connections that broke silently."""
        for member in self.members:
            if self._plan.reports:
                member.report(time.monotonic())
            if member.client and member.client.loop_misc():
                self._forget(member)
            self._watch(member)

    def _forget(self, member: Member) -> None:
        self._unwatch(member)
        if member.silent:
            member.cut()
        else:
            member.lost(time.monotonic())

    def _watch(self, member: Member) -> None:
        stream = member.socket
        if stream is None or member.client is None:
            return
        events = selectors.EVENT_READ | (selectors.EVENT_WRITE if member.client.want_write() else 0)
        if self._watched.get(member.agent.index) != (stream, events):
            self._unwatch(member)
            self._selector.register(stream, events, member)
            self._watched[member.agent.index] = (stream, events)

    def _unwatch(self, member: Member) -> None:
        known = self._watched.pop(member.agent.index, None)
        if known is not None:
            with suppress(KeyError, ValueError):
                self._selector.unregister(known[0])

    def _report(self) -> None:
        report = {
            "present": sum(member.present for member in self.members),
            "owed": sum(len(member.agent.outbox) for member in self.members),
            "agents": len(self.members),
            "departures": self._churn.departures,
            "offered": sum(getattr(member.agent, "offered", None) is not None for member in self.members),
            "fetched_bytes": self._fetched_bytes,
        }
        print(json.dumps(report), flush=True)


def main(arguments: Sequence[str]) -> None:
    plan = Plan(**json.loads(Path(arguments[0]).read_text()))
    with Path(plan.ledger).open("a", encoding="utf-8", buffering=1 << 16) as file:
        crowd = Crowd(plan, Ledger(file))
        crowd.join()
        crowd.run()


if __name__ == "__main__":
    main(sys.argv[1:])
