"""Runs a fleet while its aggregators and database are killed at random, and the same fleet undisturbed.

Everything random follows from the job's seed, and a round ends when all devices have answered, so both fleets must
produce bit-identical models in every round. A default fleet's rounds depend on timing, so it is audited instead.
"""

import random
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from fleets import postgres
from fleets.digit_fleet import DEVICES, DigitFleet
from fleets.launcher import ForkedChild
from sqlalchemy import select

from bitfleet.aggregator.ports import quiet_port
from bitfleet.aggregator.scheduler.tasks import newest_round
from bitfleet.aggregator.storage.database import StoreError
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.store import StoreReader
from bitfleet.aggregator.storage.tables import Model
from bitfleet.aggregator.transport.mqtt.broker import open_broker
from bitfleet.aggregator.transport.mqtt.logins import Logins
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.topics import Topics
from bitfleet.simulation.local.processes import Child
from virtual import accountant, ledger
from virtual.local_fleet import FLEET, NETWORK, LocalFleet

HOST: Final = "127.0.0.1"
FINISHED: Final = frozenset({"announced", "aborted"})
"""States of a round that has ended."""
FULL_START_SHARE: Final = 0.75
"""The share of restarts that wait until the service answers. After the others, it may be killed during start-up."""
LABEL_SHARE: Final = 0.1
"""The share of kills in a default fleet that come with a new label, which pauses its training."""


@dataclass
class Outcome:
    """The result of a run: the digest of each round's model, and the number of kills in each round state."""

    digests: dict[int, str]
    killed_in: Counter[str]
    verdict: accountant.Verdict
    wall_s: float


@dataclass(frozen=True)
class Kills:
    """How often something is killed, and when.

    The time until a kill has an exponential distribution with the mean `mean_life_s`, drawn from `seed`. `report` is
    called with kills and rounds so far.
    """

    count: int
    mean_life_s: float
    seed: int
    within_s: float
    report: Callable[[int, int], object] = lambda _kills, _rounds: None

    def inflict(self, kill: Callable[[random.Random], str], rounds: Callable[[], int]) -> Counter[str]:
        """Call `kill` `count` times, and tally the values that it returns."""
        rng = random.Random(self.seed)
        answers = Counter[str]()
        give_up_at_s = time.monotonic() + self.within_s
        while answers.total() < self.count:
            time.sleep(rng.expovariate(1 / self.mean_life_s))
            answers[kill(rng)] += 1
            self.report(answers.total(), rounds())
            if time.monotonic() > give_up_at_s:
                raise TimeoutError(f"{answers.total()} kills in {self.within_s:.0f} s, not {self.count}")
        return answers


class CrashingFleet(LocalFleet):
    """A fleet whose service is forked, and may be killed."""

    def start_aggregator(self) -> Child:
        self.children.child_type = ForkedChild
        return super().start_aggregator()

    def crash(self) -> str:
        """Kill and restart the service. Return the state that its round was in."""
        self.check()
        self.aggregator.kill()
        state = state_of(self)
        self.aggregator.start()
        return state


def job(devices: int, rounds: int) -> dict[str, Any]:
    """Return a job whose rounds end only when all devices have delivered."""
    return {
        "architecture": NETWORK,
        "rounds": rounds,
        "downlink": "delta:eden:4",
        "precisions": ["W4A8"],
        "min_devices": devices,
        "quorum": 1.0,
        "deadline_s": 3600.0,
        "seed": 7,
    }


def undisturbed(folder: Path, devices: int, rounds: int, within_s: float) -> Outcome:
    began_s = time.monotonic()
    with _started(folder, job(devices, rounds)) as fleet:
        fleet.populate(devices, training_s=0.1)
        _finish(fleet, [fleet], rounds, within_s)
    return _outcome(fleet, [fleet], Counter(), began_s)


def killed(folder: Path, devices: int, kills: Kills) -> Outcome:
    """Run rounds while killing the service repeatedly, then let the current round finish."""

    def kill(rng: random.Random) -> str:
        state = fleet.crash()
        if rng.random() < FULL_START_SHARE:
            fleet.until(lambda: _is_open(fleet), "the service answers", 120, every_s=0.02)
        return state

    began_s = time.monotonic()
    with _started(folder, job(devices, 0)) as fleet:
        fleet.populate(devices, training_s=0.1)
        states = kills.inflict(kill, partial(newest_version, fleet))
        _finish(fleet, [fleet], newest_version(fleet) + 1, 120)
    return _outcome(fleet, [fleet], states, began_s)


def killed_with_leaves(folder: Path, count: int, devices: int, kills: Kills) -> Outcome:
    """Run rounds while killing a root, its `count` leaves and their database. The leaves share the devices."""

    def kill(rng: random.Random) -> str:
        if victim := rng.choice([root, *leaves, None]):
            return f"{'root' if victim is root else 'leaf'} {victim.crash()}"
        server.kill()
        state = state_of(root)
        server.start()
        return f"PostgreSQL {state}"

    began_s = time.monotonic()
    leaves = list[CrashingFleet]()
    with postgres.running(postgres.initdb()) as server, ExitStack() as stack:
        url = server.new_database()
        root = stack.enter_context(_started(folder / "root", job(devices, 0), leaves=url))
        for index in range(count):
            name = f"leaf-{index + 1}"
            first = devices * index // count
            end = devices * (index + 1) // count
            leaves.append(stack.enter_context(_started(folder / name, {}, root=url, leaf=name)))
            leaves[-1].populate(end - first, begin=first, training_s=0.1)
        states = kills.inflict(kill, partial(newest_version, root))
        _finish(root, leaves, newest_version(root) + 1, 180)
    return _outcome(root, leaves, states, began_s)


@dataclass
class Learned:
    """The result of default fleets: the kills by process, and what was lost or counted twice in each fleet."""

    killed: Counter[str]
    faults: list[list[str]]


def killed_default(folder: Path, kills: Kills) -> Learned:
    """Kill the aggregator and real agents of one default fleet after another, each until it has a trained version."""
    rng = random.Random(kills.seed)
    learned = Learned(Counter(), [])
    while learned.killed.total() < kills.count:
        with DigitFleet(folder / str(len(learned.faults)), {}) as fleet:
            fleet.populate()
            _disturb(fleet, rng, kills, kills.count - learned.killed.total())
            fleet.until(fleet.is_done, "the devices run a trained version", kills.within_s)
            learned.killed.update(fleet.deaths())
            learned.faults.append(list(fleet.faults()))
        kills.report(learned.killed.total(), len(learned.faults))
    return learned


def _disturb(fleet: DigitFleet, rng: random.Random, kills: Kills, most: int) -> None:
    for _ in range(most):
        kill_at_s = time.monotonic() + rng.expovariate(1 / kills.mean_life_s)
        fleet.until(partial(_has_passed, kill_at_s), "the next kill", every_s=0.05)
        if fleet.is_done():
            return
        if rng.random() < LABEL_SHARE:
            fleet.label(rng.choice(DEVICES))
        victim = rng.choice(list(fleet.mortals.values()))
        victim.kill()
        victim.check()


def _has_passed(at_s: float) -> bool:
    return time.monotonic() >= at_s


@contextmanager
def _started(folder: Path, job: dict[str, Any], **settings: str) -> Iterator[CrashingFleet]:
    """Start an aggregator with a separate broker, which survives when the aggregator is killed."""
    logins = Logins(folder / "broker", SigningKey.generate(), Topics(FLEET).root, {})
    broker = open_broker(
        "mosquitto", host=HOST, port=quiet_port(HOST), folder=folder / "broker", report=lambda _: None, guard=logins
    )
    with (
        broker as url,
        CrashingFleet(folder, job, {"broker": url.with_password(), "http_port": quiet_port(HOST), **settings}) as fleet,
    ):
        yield fleet


def _finish(root: CrashingFleet, leaves: Sequence[CrashingFleet], version: int, within_s: float) -> None:
    """Wait for a model version, pause the rounds, and collect all receipts. A single aggregator is its own leaf."""
    root.until(lambda: newest_version(root) >= version, "the last round ends", within_s)
    root.until(lambda: _is_open(root), "the service answers", 60)
    root.api.post("/api/v1/rounds/pause", {})
    root.until(lambda: state_of(root) in FINISHED, "the current round ends", within_s)
    root.until(lambda: {*map(newest_version, leaves)} == {newest_version(root)}, "all leaves are current", within_s)
    for leaf in leaves:
        leaf.settle()


def _outcome(root: CrashingFleet, leaves: Sequence[CrashingFleet], states: Counter[str], began_s: float) -> Outcome:
    events = ledger.read(path for leaf in leaves for path in leaf.ledgers)
    verdict = accountant.judge(events, root.state, [leaf.state for leaf in leaves])
    return Outcome(digests(root), states, verdict, time.monotonic() - began_s)


def _is_open(fleet: CrashingFleet) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex((HOST, fleet.settings["http_port"])) == 0


def newest_version(fleet: CrashingFleet) -> int:
    return max(digests(fleet), default=0)


def digests(fleet: LocalFleet) -> dict[int, str]:
    """Return the digests of the models so far, by version. The result is empty until the database exists."""
    with suppress(StoreError):
        return {row.version: row.digest for row in accountant.stored_rows(fleet.state, select(Model)) if row.version}
    return {}


def state_of(fleet: CrashingFleet) -> str:
    with closing(StoreReader(fleet.state / DATABASE)) as store, store.reading() as session:
        current = newest_round(session)
    return current.state.value if current is not None else "none"
