"""`scripts/bench/load --default`: what a version costs in a default fleet of virtual devices.

The aggregator has its default settings and the real network. Devices have their own keys and connections. All but
`UPLOADING` start with their sums already stored and checked, and they share a few sets of sums (`virtual.summing`).
One device then changes its pictures, several times. A version counts from that change until the fleet is at rest: the
sums are received and checked, the classifier is solved, exported, measured and offered to every device. What the
aggregator takes meanwhile anyway, mostly for telemetry, is measured before each change and listed as `idle`. What
devices cause afterwards, by fetching and announcing the version, is listed as `delivery`.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final, Self

import psutil
from bitfleet.local.processes import cpu_s
from bitfleet.machine.evidence import Figure, at_most, measured
from fleets import postgres
from sqlalchemy import func, insert, select
from virtual.agent import name_of
from virtual.local_fleet import LocalFleet
from virtual.summing import CLASSES, KINDS, PICTURES, source_of, sums_of

from aggregator.rounds.kinds.solve import DEVICE_PACE_S, LEAST_PACE_S
from aggregator.storage import columns
from aggregator.storage.blobs import Blobs
from aggregator.storage.state_dir import BLOBS, DATABASE
from aggregator.storage.store import Store, StoreReader
from aggregator.storage.tables import FINISHED, MAIN, Device, DeviceSums, Export, Model, Outgoing, Round
from bench.harness import console, resident_peak_mb, scratch

UPLOADING: Final = 200
CHANGES: Final = 3
LEAVES: Final = 2
MAX_VERSION_S: Final = at_most(5)
MAX_RSS_MB: Final = at_most(400)
MAX_GROWTH: Final = at_most(12)
SETTLE_S: Final = 3.0
IDLE_S: Final = 60.0
"""Includes two checks of the fleet's health, and several reports of a leaf."""
WITHIN_S: Final = 1800.0


@dataclass(frozen=True)
class Costs:
    """Processor time of all aggregators together, and the peak memory of the largest."""

    version_s: float
    gross_s: float
    idle_share: float
    delivery_s: float
    down_bytes: float
    peak_mb: float


def figures(agents: int, *, with_leaves: bool, is_limited: bool) -> Iterator[Figure]:
    """Measure a fleet of `agents` and one of a tenth."""
    name, found = "leaves" if with_leaves else "default", dict[int, Costs]()
    where = f"a root and {LEAVES} leaves on PostgreSQL, together" if with_leaves else "one aggregator"
    for count in (agents // 10, agents):
        costs = found[count] = _measure(scratch() / f"{name}-{count}", count, with_leaves=with_leaves)
        note = f"processor time above idle, from one device's change until the version is offered to all; {where}"
        yield measured(
            f"{name}.{count}.version", costs.version_s, "s", MAX_VERSION_S if is_limited else None, note, of=CHANGES
        )
        yield measured(f"{name}.{count}.version_and_idle", costs.gross_s, "s", note="all of it meanwhile", of=CHANGES)
        yield measured(f"{name}.{count}.idle", 100 * costs.idle_share, "% of a core", of=CHANGES, digits=1)
        note = "processor time for a device that fetches, announces and evaluates a version"
        yield measured(f"{name}.{count}.delivery", 1e3 * costs.delivery_s / count, "ms", note=note, of=count)
        yield measured(f"{name}.{count}.down", costs.down_bytes / 1e3, "kB", note="fetched by a device for a version")
        note = "peak resident set of an aggregator, without its broker"
        yield measured(f"{name}.{count}.rss", costs.peak_mb, "MB", MAX_RSS_MB if is_limited else None, note)
    growth = found[agents].version_s / found[agents // 10].version_s
    yield measured(f"{name}.growth", growth, "ratio", MAX_GROWTH, "a version's cost with ten times the devices")


def _measure(folder: Path, agents: int, *, with_leaves: bool) -> Costs:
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
        versions_s, gross_s, idle = zip(*(trial.change() for _ in range(CHANGES)), strict=True)
        console.print(f"{agents:,} devices: {', '.join(f'{each:.2f} s' for each in versions_s)}")
        before = sum(home.told("fetched_bytes") for home in homes)
        delivery_s, _ = trial.spent_s(lambda: trial.install("fetch"))
        down_bytes = (sum(home.told("fetched_bytes") for home in homes) - before) / agents
        peak_mb = max(each.peak_mb for each in trial.all)
        return Costs(median(versions_s), median(gross_s), median(idle), delivery_s, down_bytes, peak_mb)


class _DefaultFleet(LocalFleet):
    start_within_s = WITHIN_S

    def __init__(self, folder: Path, settings: dict[str, Any], members: int, first: int) -> None:
        super().__init__(folder, {}, settings | {"keep_rounds": 20}, members, first)
        self.job, self.first, self.start_peak_mb = {}, first, 0.0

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
        key, blobs, now = self.read(select(Model.backbone)), Blobs(self.state / BLOBS), time.time()
        digests = [blobs.put(sums_of(kind, bytes.fromhex(key))) for kind in range(KINDS)]
        same = {"job": MAIN, "backbone": key, "pictures": PICTURES, "classes": len(CLASSES)}
        same |= {"received_at": now, "checked_at": now}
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
        self._root, self._homes, self._agents, self.all = root, homes, agents, list(dict.fromkeys([root, *homes]))

    def begin(self) -> None:
        self._root.api.post("/api/v1/rounds/pause")
        for home in self._homes:
            home.populate(home.members, begin=home.first, sums=True, reports=True, training_s=0.0)
            online = select(func.count()).select_from(Device).where(Device.status == "online", Device.precision != "")
            self._until(lambda home=home, online=online: home.read(online) == home.members, "all devices are known")  # type: ignore[misc]
        self._root.api.post("/api/v1/rounds/resume")
        self._until(
            lambda: self._newest().get("pictures") == PICTURES * self._agents and self._is_at_rest(),
            "the first version is made",
        )
        self.install("install")

    def change(self) -> tuple[float, float, float]:
        """Return the processor time of a version without and with the idle share, and that share."""
        closed_at = self._root.read(select(func.max(Round.closed_at)))
        pace_s = max(LEAST_PACE_S, DEVICE_PACE_S * self._homes[0].members)
        time.sleep(max(SETTLE_S, closed_at + pace_s - IDLE_S - time.time()))
        idle_s, watched_s = self.spent_s(lambda: time.sleep(IDLE_S))
        before = self._newest()["version"]

        def relabel() -> None:
            self._homes[0].crowds[0].command("relabel")
            self._until(lambda: self._newest()["version"] > before and self._is_at_rest(), "a new version is offered")

        gross_s, took_s = self.spent_s(relabel)
        return gross_s - took_s * idle_s / watched_s, gross_s, idle_s / watched_s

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
        before_s, began_s = sum(map(cpu_s, processes)), time.monotonic()
        work()
        return sum(map(cpu_s, processes)) - before_s, time.monotonic() - began_s

    def _newest(self) -> dict[str, Any]:
        row = self._root.read(select(Model).where(Model.released).order_by(Model.version.desc()))
        return {"version": row.version, "pictures": row.pictures, "scores": row.scores}

    def _is_at_rest(self) -> bool:
        is_open = select(Round.number).where(Round.state.not_in(FINISHED))
        return bool(self._newest()["scores"]) and not any(
            each.read(is_open) or each.read(select(Outgoing.id)) for each in self.all
        )

    def _until(self, condition: Callable[[], object], what: str) -> None:
        self._root.until(condition, what, WITHIN_S, every_s=0.5)
