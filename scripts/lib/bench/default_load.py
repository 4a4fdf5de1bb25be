"""`scripts/bench/load --default`: what a version costs in a default fleet of virtual devices.

The aggregator has its default settings and the real network. Devices have their own keys and connections. All but
`UPLOADING` start with their sums already stored and checked, and they share a few sets of sums (`virtual.summing`).
One device then changes its pictures, several times. A version counts from that change until the fleet is at rest: the
sums are received and checked, the classifier is solved, exported, measured and offered to every device. What the
aggregator takes meanwhile anyway, mostly for telemetry, is measured before each change and listed as `idle`. What
devices cause afterwards, by fetching and announcing the version, is listed as `delivery`.

At the last change in the largest fleet, devices find mistakes, so the fleet trains. Meanwhile one device changes its
pictures every `LABEL_S`. The training counts until its last round is merged and the new backbone is exported. The
sums that every device would then send for that backbone are left out, like the first ones.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final, Self

import psutil
from bitfleet.local.processes import AggregatorApiError, cpu_s
from bitfleet.machine.evidence import Figure, at_least, at_most, measured
from fleets import postgres
from sqlalchemy import func, insert, select
from virtual.agent import name_of
from virtual.local_fleet import LocalFleet
from virtual.summing import CLASSES, KINDS, PICTURES, source_of, sums_of

from aggregator.ladder.sums.wanted_sums import DEVICE_PACE_S, LEAST_PACE_S
from aggregator.ladder.training.rungs import ROUNDS
from aggregator.models import scores
from aggregator.storage import columns
from aggregator.storage.blobs import Blobs
from aggregator.storage.state_dir import BLOBS, DATABASE
from aggregator.storage.store import Store, StoreReader
from aggregator.storage.tables import FINISHED, MAIN, Device, DeviceSums, Export, Model, Round, RoundCode, Update
from bench.harness import console, resident_peak_mb, scratch

UPLOADING: Final = 200
CHANGES: Final = 2
"""Few, because 10,000 devices get a version only every five minutes."""
LABEL_S: Final = 15.0
TRAINING_S: Final = 80.0
"""The longest that a device trains in a round. Four such rounds outlast the time between versions."""
LEAVES: Final = 2
MAX_VERSION_S: Final = at_most(6.5)
MAX_LEAVES_VERSION_S: Final = at_most(8.5)
"""Each leaf stores and verifies the version itself."""
MAX_RSS_MB: Final = at_most(425)
MAX_TRAINING_RSS_MB: Final = at_most(510)
MAX_GROWTH: Final = at_most(4)
SETTLE_S: Final = 3.0
IDLE_S: Final = 60.0
"""Includes two checks of the fleet's health, and several reports of a leaf."""
WITHIN_S: Final = 1800.0


@dataclass(frozen=True)
class Training:
    """A training while labels arrive: its duration, the aggregators' processor time, and what they did meanwhile."""

    took_s: float
    processor_s: float
    updates: int
    discarded: int
    versions: int
    peak_mb: float


@dataclass(frozen=True)
class Costs:
    """Processor time of all aggregators together, and the peak memory of the largest."""

    version_s: float
    gross_s: float
    wall_s: float
    idle_share: float
    delivery_s: float
    down_bytes: float
    peak_mb: float
    training: Training | None


def figures(sizes: Sequence[int], *, with_leaves: bool, is_limited: bool) -> Iterator[Figure]:
    """Measure a fleet of one size, or two of which the second has ten times the devices."""
    name = "leaves" if with_leaves else "default"
    found = dict[int, Costs]()
    where = f"a root and {LEAVES} leaves on PostgreSQL, together" if with_leaves else "one aggregator"
    most_s = MAX_LEAVES_VERSION_S if with_leaves else MAX_VERSION_S
    for count in sizes:
        folder = scratch() / f"{name}-{count}"
        costs = found[count] = _measure(folder, count, with_leaves=with_leaves, trains=count == sizes[-1])
        note = f"processor time above idle, from one device's change until the version is offered to all; {where}"
        yield measured(
            f"{name}.{count}.version", costs.version_s, "s", most_s if is_limited else None, note, of=CHANGES
        )
        yield measured(f"{name}.{count}.version_and_idle", costs.gross_s, "s", note="all of it meanwhile", of=CHANGES)
        yield measured(f"{name}.{count}.version_wall", costs.wall_s, "s", note="on the clock", of=CHANGES)
        yield measured(f"{name}.{count}.idle", 100 * costs.idle_share, "% of a core", of=CHANGES, digits=1)
        note = "processor time for a device that fetches, announces and evaluates a version"
        yield measured(f"{name}.{count}.delivery", 1e3 * costs.delivery_s / count, "ms", note=note, of=count)
        yield measured(f"{name}.{count}.down", costs.down_bytes / 1e3, "kB", note="fetched by a device for a version")
        note = "peak resident set of an aggregator, without its broker"
        yield measured(f"{name}.{count}.rss", costs.peak_mb, "MB", MAX_RSS_MB if is_limited else None, note)
        if costs.training is not None:
            yield from _training_figures(f"{name}.{count}.training", costs.training, is_limited=is_limited)
    if len(sizes) > 1:
        growth = found[sizes[-1]].version_s / found[sizes[0]].version_s
        yield measured(f"{name}.growth", growth, "ratio", MAX_GROWTH, "a version's cost with ten times the devices")


def _training_figures(name: str, found: Training, *, is_limited: bool) -> Iterator[Figure]:
    note = f"one training, in whose rounds a device trains for up to {TRAINING_S:.0f} s; a label every {LABEL_S:.0f} s"
    yield measured(f"{name}.wall", found.took_s, "s", note=note)
    yield measured(f"{name}.cpu", found.processor_s, "s", note="all processor time meanwhile")
    yield measured(f"{name}.merged", found.updates, "updates")
    yield measured(f"{name}.discarded", found.discarded, "updates", at_most(0), "rejected, or never merged")
    yield measured(f"{name}.versions", found.versions, "versions", at_least(1), "released meanwhile, with new labels")
    yield measured(f"{name}.rss", found.peak_mb, "MB", MAX_TRAINING_RSS_MB if is_limited else None, "peak resident set")


def _measure(folder: Path, agents: int, *, with_leaves: bool, trains: bool) -> Costs:
    with ExitStack() as stack, console.status(f"{agents:,} devices") as status:
        if with_leaves:
            url = stack.enter_context(postgres.running(postgres.initdb())).new_database()
            root = stack.enter_context(_DefaultFleet(folder / "root", {"leaves": url}, 0, 0))
            places = [(folder / f"leaf-{at}", {"root": url, "leaf": f"leaf-{at}"}) for at in range(LEAVES)]
        else:
            places = [(folder, {})]
        each = agents // len(places)
        homes = [stack.enter_context(_DefaultFleet(*place, each, at * each)) for at, place in enumerate(places)]
        trial = _Trial(root if with_leaves else homes[0], homes, agents)
        status.update(f"{agents:,} devices connect, and the first version is made")
        trial.begin()
        status.update(f"{agents:,} devices: one changes its pictures")
        changes = [trial.change() for _ in range(CHANGES - 1)]
        before = sum(home.told("fetched_bytes") for home in homes)
        delivery_s, _ = trial.spent_s(lambda: trial.install("fetch"))
        down_bytes = (sum(home.told("fetched_bytes") for home in homes) - before) / agents
        for home in homes if trains else ():
            home.command("err")
        changes.append(trial.change())
        versions_s, gross_s, wall_s, idle = zip(*changes, strict=True)
        peak_mb = trial.peak_mb
        for version_s, _, took_s, _ in changes:
            console.print(
                f"{agents:,} devices: {version_s:.2f} s of processor time in {took_s:.0f} s, {peak_mb:.0f} MB"
            )
        status.update(f"{agents:,} devices: the fleet trains while labels arrive")
        return Costs(
            version_s=median(versions_s),
            gross_s=median(gross_s),
            wall_s=median(wall_s),
            idle_share=median(idle),
            delivery_s=delivery_s,
            down_bytes=down_bytes,
            peak_mb=peak_mb,
            training=trial.train() if trains else None,
        )


class _DefaultFleet(LocalFleet):
    start_within_s = WITHIN_S

    def __init__(self, folder: Path, settings: dict[str, Any], members: int, first: int) -> None:
        super().__init__(folder, {}, settings | {"keep_rounds": 20}, members, first)
        self.job = {}
        self.first = first
        self.start_peak_mb = 0.0

    def __enter__(self) -> Self:
        super().__enter__()
        if self.members:
            self.until(lambda: self.read(select(Export.digest)), "the network is exported", WITHIN_S)
            self.start_peak_mb = resident_peak_mb(self.aggregator.pid)
            self.aggregator.stop()
            self._store_sums(range(self.first + min(UPLOADING, self.members // 2), self.first + self.members))
            self.aggregator.start()
            self.until(self.api.answers, "the aggregator answers again", WITHIN_S)
        return self

    @property
    def peak_mb(self) -> float:
        return max(self.start_peak_mb, resident_peak_mb(self.aggregator.pid))

    def _store_sums(self, indices: range) -> None:
        key = self.read(select(Model.backbone))
        blobs = Blobs(self.state / BLOBS)
        now = time.time()
        digests = [blobs.put(sums_of(kind, bytes.fromhex(key))) for kind in range(KINDS)]
        same = {"job": MAIN, "backbone": key, "pictures": PICTURES, "classes": len(CLASSES)}
        labels = {str(label): PICTURES // len(CLASSES) for label in range(len(CLASSES))}
        same |= {"received_at": now, "checked_at": now, "labels": labels}
        rows = [
            {"device": name_of(at), "source": source_of(at % KINDS).hex(), "digest": digests[at % KINDS], **same}
            for at in indices
        ]
        with closing(Store(self.state / DATABASE)) as store, store.transaction() as session:
            session.execute(insert(DeviceSums), rows)

    def read(self, query: Any) -> Any:
        with closing(StoreReader(self.state / DATABASE)) as store, store.of(MAIN).reading() as session:
            return session.scalar(query)


class _Trial:
    def __init__(self, root: _DefaultFleet, homes: Sequence[_DefaultFleet], agents: int) -> None:
        self._root = root
        self._homes = homes
        self._agents = agents
        self.all = list(dict.fromkeys([root, *homes]))

    @property
    def peak_mb(self) -> float:
        return max(each.peak_mb for each in self.all)

    def begin(self) -> None:
        self._root.api.post("/api/v1/rounds/pause")
        for home in self._homes:
            home.populate(home.members, begin=home.first, sums=True, reports=True, training_s=TRAINING_S)
            online = select(func.count()).select_from(Device).where(Device.status == "online", Device.precision != "")
            self._until(lambda home=home, online=online: home.read(online) == home.members, "all devices are known")  # type: ignore[misc]
        self._until(self._resume, "the aggregator has caught up with their telemetry")
        self._until(
            lambda: self._newest().pictures == PICTURES * self._agents and self._is_at_rest(),
            "the first version is made",
        )
        self.install("install")

    def _resume(self) -> bool:
        try:
            self._root.api.post("/api/v1/rounds/resume")
        except AggregatorApiError:
            return False
        return True

    def change(self) -> tuple[float, float, float, float]:
        """Return the processor time of a version without and with the idle share, its duration, and that share."""
        closed_at = self._root.read(select(func.max(Round.closed_at)).where(Round.kind == RoundCode.SOLVE))
        pace_s = max(LEAST_PACE_S, DEVICE_PACE_S * self._homes[0].members)
        time.sleep(max(SETTLE_S, closed_at + pace_s - IDLE_S - time.time()))
        idle_s, watched_s = self.spent_s(lambda: time.sleep(IDLE_S))
        before = self._newest().version

        def relabel() -> None:
            self._homes[0].crowds[0].command("relabel")
            self._until(lambda: self._newest().version > before and self._is_at_rest(), "a new version is offered")

        gross_s, took_s = self.spent_s(relabel)
        return gross_s - took_s * idle_s / watched_s, gross_s, took_s, idle_s / watched_s

    def train(self) -> Training:
        before = self._newest().version
        trained = select(Model.version).where(Model.trained >= ROUNDS, Model.backbone != "")
        label_at_s = 0.0

        def label_until_trained() -> bool:
            nonlocal label_at_s
            if time.monotonic() >= label_at_s:
                label_at_s = time.monotonic() + LABEL_S
                self._homes[0].crowds[0].command("relabel")
            return bool(self._root.read(trained))

        processor_s, took_s = self.spent_s(lambda: self._until(label_until_trained, "the training finishes"))
        tuning = select(Round.number).where(Round.kind == RoundCode.TUNE)
        updates = select(func.count()).select_from(Update).where(Update.round.in_(tuning))
        released = select(func.count()).select_from(Model).where(Model.released, Model.version > before)
        return Training(
            took_s=took_s,
            processor_s=processor_s,
            updates=sum(home.read(updates.where(Update.merged.is_not(None))) for home in self._homes),
            discarded=sum(home.read(updates.where(Update.merged.is_(None))) for home in self._homes),
            versions=self._root.read(released),
            peak_mb=self.peak_mb,
        )

    def install(self, command: str) -> None:
        newest = self._root.read(select(Model.held_out).where(Model.released).order_by(Model.version.desc()))
        rated = select(func.count()).select_from(Device).where(columns.RATED == newest)
        for home in self._homes:
            self._until(lambda home=home: home.told("offered") == home.members, "all have the offer")  # type: ignore[misc]
            home.command(command)
        self._until(lambda: sum(home.read(rated) for home in self._homes) == self._agents, "all run the version")

    def spent_s(self, work: Callable[[], object]) -> tuple[float, float]:
        """Return the aggregators' processor time during `work`, and its duration."""
        processes = [psutil.Process(each.aggregator.pid) for each in self.all]
        before_s = sum(map(cpu_s, processes))
        began_s = time.monotonic()
        work()
        return sum(map(cpu_s, processes)) - before_s, time.monotonic() - began_s

    def _newest(self) -> Model:
        row: Model = self._root.read(select(Model).where(Model.released).order_by(Model.version.desc()))
        return row

    def _is_at_rest(self) -> bool:
        """Whether the newest version is measured, and the broker has all offers of it."""
        is_open = select(Round.number).where(Round.state.not_in(FINISHED), Round.kind != RoundCode.TUNE)
        return bool(scores.of_version(self._newest())) and not any(each.read(is_open) for each in self.all)

    def _until(self, condition: Callable[[], object], what: str) -> None:
        self._root.until(condition, what, WITHIN_S, every_s=0.5)
