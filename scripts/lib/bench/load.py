"""A fleet of virtual devices that come and go, over a real Mosquitto; every update must be accounted for.

    scripts/bench/load                                       1,000 devices, 30 rounds, a fifth of them away at any time
    scripts/bench/load --quick                               50 devices, 3 rounds
    scripts/bench/load --json docs/results/bench/load.json   and a plot beside it
    scripts/bench/load --agents 10000 --rounds 10 --asked 0.1     each round selects a tenth of them
    scripts/bench/load --default                             a default fleet of 1,000 and of 10,000 (`default_load`)
    scripts/bench/load --default --leaves                    the same with leaf aggregators, which need PostgreSQL

The devices (`virtual`) have a key, a connection and an outbox, but no trainer. They are members from the start. They
receive broadcasts, answer offers with updates from the real codec, send telemetry, and keep updates without a receipt
while they are away. Half of the absences cut the connection, half leave it open and silent. Finally all devices come
back and wait for their receipts; then `virtual.accountant` compares their ledgers with the aggregator's database.

The CPU time of an update is measured separately: updates of a full-width ResNet18 at one bit go through the real
checks, journal and merge. The rate of updates is compared with the rate of small transactions on the same disk.
"""

import shutil
import sqlite3
import time
from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, Final

import psutil
from evidence import Figure, at_least, at_most, measured
from matplotlib.figure import Figure as Plot
from rich.status import Status as StatusLine
from sqlalchemy import func, select
from virtual import accountant, ledger
from virtual.local_fleet import NETWORK, LocalFleet

from bench import default_load
from bench.harness import console, finish, options, scratch
from bench.journal_cost import Cost, journal_cost
from bitfleet.aggregator.merge import MAX_UPDATES
from bitfleet.aggregator.scheduler.tasks import newest_round
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.store import StoreReader
from bitfleet.aggregator.storage.tables import MAIN, Device, Outgoing
from bitfleet.protocol.wire.messages import Status
from bitfleet.report.plots import svg
from bitfleet.simulation.local.processes import AggregatorApiError, cpu_s

WHOLE: Final = "resnet18:width=1,stem=3x3,input=3x32x32,classes=10"
NARROW: Final = "resnet18:width=0.125,stem=3x3,input=3x32x32,classes=10"
ROUNDS: Final = 30
MAX_RSS_MB: Final = 275
MAX_DEVICE_MB: Final = 0.015
"""The memory for each device beyond the first 1,000."""
MAX_GROWTH: Final = at_most(1.1)
"""The allowed growth of the resident set from the second round to the last."""
MAX_MERGE_MS: Final = at_most(8)
COMMITS: Final = 200


@dataclass(frozen=True, slots=True)
class Sample:
    """The state of aggregator and fleet at one moment."""

    at_s: float
    round: int
    state: str
    rss_mb: float
    cpu_s: float
    broker_cpu_s: float
    outbox: int
    owed: int
    present: int


def main() -> None:
    arguments = _arguments()
    if arguments.default:
        kind = {"with_leaves": arguments.leaves, "is_joint": arguments.joint, "is_limited": not arguments.quick}
        found = default_load.figures(arguments.sizes, **kind)
        finish(arguments, found, ("numpy", "sqlalchemy", "paho-mqtt"))
    commit_ms = _commit_ms(scratch())
    with console.status("connecting") as status:
        fleet, samples = _run(arguments, status)
    verdict = accountant.judge(ledger.read(fleet.ledgers), fleet.state)
    if arguments.keep is not None:
        shutil.copytree(fleet.folder, arguments.keep)
    with console.status("measuring the cost of an update"):
        cost = journal_cost(NARROW if arguments.quick else WHOLE, updates=16 if arguments.quick else 128)
    for fault in verdict.faults[:20]:
        console.print(f"[red]{fault}")
    if arguments.json is not None:
        _plot(samples, arguments.json.with_suffix(".svg"))
    figures = _figures(samples, verdict, fleet.told("departures"), cost, arguments)
    finish(arguments, [*figures, *_waits(samples, verdict, commit_ms)], ("numpy", "sqlalchemy", "paho-mqtt"))


# --- the run ---


def _run(arguments: Namespace, status: StatusLine) -> tuple[LocalFleet, list[Sample]]:
    asked = round(arguments.asked * arguments.agents)
    job = {
        "architecture": NETWORK,
        "rounds": arguments.rounds,
        "downlink": "delta:eden:4",
        "precisions": ["W4A8", "W1A8"],
        "min_devices": max(1, (asked or min(arguments.agents, MAX_UPDATES)) // 2),
        "per_round": asked,
        "quorum": 0.5,
        "deadline_s": arguments.deadline,
        "extension_s": arguments.deadline,
        "seed": 5,
    }
    began_s = time.monotonic()
    online = Device.status == Status.ONLINE.value
    with LocalFleet(scratch() / "fleet", job, members=arguments.agents) as fleet:
        store = StoreReader(fleet.state / DATABASE).of(MAIN)
        take = partial(_sample, fleet, store, fleet.broker(), began_s)
        samples = [take()]
        fleet.api.post("/api/v1/rounds/pause")
        fleet.populate(arguments.agents, churn=arguments.churn, absence_s=arguments.absence, reports=True)
        fleet.until(lambda: _count(store, Device, online) == arguments.agents, "the aggregator knows all devices", 1800)
        fleet.until(partial(_resumed, fleet), "rounds begin", 600)
        fleet.command("churn")

        def over() -> bool:
            samples.append(now := take())
            if now.round > samples[-2].round:
                console.print(f"{now.at_s:6.0f} s: round {now.round}, {now.rss_mb:.0f} MB, {now.present} online")
            status.update(
                f"round {now.round} of {arguments.rounds}, {now.state}: {now.present} devices online,"
                f" {now.owed} updates in flight, {now.rss_mb:.0f} MB"
            )
            return now.round == arguments.rounds and now.state in {"announced", "aborted"}

        fleet.until(over, "the rounds end", arguments.patience, every_s=0.5)
        status.update("all devices come back")
        fleet.settle(within_s=180 + arguments.agents / 10)
        return fleet, [*samples, take()]


def _sample(fleet: LocalFleet, store: StoreReader, broker: psutil.Process | None, began_s: float) -> Sample:
    """Sample the aggregator's process and database from outside."""
    process = psutil.Process(fleet.aggregator.pid)
    with store.reading() as session:
        current = newest_round(session)
    return Sample(
        at_s=time.monotonic() - began_s,
        round=current.number if current else 0,
        state=current.state.value if current else "joining",
        rss_mb=process.memory_info().rss / 1e6,
        cpu_s=cpu_s(process),
        broker_cpu_s=cpu_s(broker) if broker else 0.0,
        outbox=_count(store, Outgoing),
        owed=fleet.told("owed"),
        present=fleet.told("present"),
    )


def _count(store: StoreReader, table: type[Any], *conditions: Any) -> int:
    with store.reading() as session:
        return session.scalar(select(func.count()).select_from(table).where(*conditions)) or 0


def _resumed(fleet: LocalFleet) -> bool:
    """Try to resume rounds. This can fail while the aggregator is busy with the devices' first messages."""
    try:
        fleet.api.post("/api/v1/rounds/resume")
    except AggregatorApiError:
        return False
    return True


def _commit_ms(folder: Path) -> float:
    """Milliseconds to commit one row to this disk, with the settings of the aggregator's database."""
    with closing(sqlite3.connect(folder / "bare.db", isolation_level=None)) as connection:
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA synchronous=FULL")
        connection.execute("CREATE TABLE t (x)")
        times_s = []
        for index in range(COMMITS):
            begin_s = time.perf_counter()
            connection.execute("INSERT INTO t VALUES (?)", (index,))
            times_s.append(time.perf_counter() - begin_s)
    return 1e3 * median(times_s)


# --- figures ---


def _figures(
    samples: Sequence[Sample], verdict: accountant.Verdict, departures: int, cost: Cost, arguments: Namespace
) -> Iterator[Figure]:
    sent = verdict.sent
    fleet = f"{arguments.agents} devices, {arguments.rounds} rounds, {arguments.churn:g} of them away at any time"
    note = f"{fleet}; {departures} departures, half of them silent"
    yield measured("updates.lost_or_counted_twice", len(verdict.faults), "updates", at_most(0), note, of=sent)
    note = "each once, in the model of its round"
    yield measured("updates.merged", verdict.merged, "updates", note=note, of=sent)
    note = "arrived after their round had closed; the devices were notified"
    yield measured("updates.late", verdict.late, "updates", note=note, of=sent)
    refused = ", ".join(f"{count} {code}" for code, count in sorted(verdict.refused.items())) or "none"
    note = f"for another reason: {refused}"
    yield measured("updates.refused", verdict.refused.total(), "updates", note=note, of=sent)
    wanted = at_least(max(verdict.rounds, arguments.rounds))
    note = "merged again by the accountant from the updates that have receipts"
    yield measured("rounds.bit_equal", verdict.rounds_equal, "rounds", wanted, note, of=arguments.rounds)
    yield from _memory(samples, fleet, arguments)
    busy = [sample for sample in samples if sample.round]
    rounds = max(1, verdict.rounds)
    cpu_s = busy[-1].cpu_s - busy[0].cpu_s
    broker_s = busy[-1].broker_cpu_s - busy[0].broker_cpu_s
    yield measured("service.cpu_per_round", cpu_s / rounds, "s", note=fleet, of=rounds)
    note = "per round, divided by all devices, selected or not"
    yield measured("service.cpu_per_device", 1e3 * cpu_s / rounds / arguments.agents, "ms", note=note, of=rounds)
    note = "all of the service's work"
    yield measured("service.cpu_per_update", 1e3 * cpu_s / max(1, sent), "ms", note=note, of=sent)
    yield measured("broker.cpu_per_round", broker_s / rounds, "s", note=fleet, of=rounds)
    bound = None if arguments.quick else MAX_MERGE_MS
    note = f"{cost.architecture}, {cost.payload_bytes} bytes at 1 bit, from the journal to the merged model, CPU"
    yield measured("merge.cpu_per_update", cost.merge_ms, "ms", bound, note, of=cost.updates)
    note = "the same updates from manifest and chunks to journal and receipt: every check, three syncs of the disk; CPU"
    yield measured("ingest.cpu_per_update", cost.ingest_ms, "ms", note=note, of=cost.updates)
    note = "checked and stored, a batch in one transaction; CPU"
    yield measured("telemetry.cpu_per_message", cost.telemetry_ms, "ms", note=note, of=cost.updates)


def _memory(samples: Sequence[Sample], fleet: str, arguments: Namespace) -> Iterator[Figure]:
    peak_mb = max(sample.rss_mb for sample in samples)
    note = f"resident set of the service, without its broker; {fleet}"
    most_mb = MAX_RSS_MB + MAX_DEVICE_MB * max(0, arguments.agents - 1000)
    yield measured("service.rss", peak_mb, "MB", at_most(most_mb), note, of=len(samples))
    grown_kb = 1e3 * (peak_mb - samples[0].rss_mb) / arguments.agents
    note = "what the resident set grows by from the start, before any device has joined, to its peak"
    yield measured("service.rss_per_device", grown_kb, "kB", note=note)
    rounds = sorted({sample.round for sample in samples})[1:]
    peaks = [max(sample.rss_mb for sample in samples if sample.round == number) for number in rounds]
    growth = peaks[-1] / peaks[min(1, len(peaks) - 1)]
    note = "largest of the last round over largest of the second"
    yield measured("service.rss_growth", growth, "ratio", MAX_GROWTH, note, of=len(peaks))


def _waits(samples: Sequence[Sample], verdict: accountant.Verdict, commit_ms: float) -> Iterator[Figure]:
    waits_s = sorted(verdict.latencies_s)
    note = "from a device's first manifest to its receipt; absences and late updates included"
    for name, share in (("p50", 0.5), ("p99", 0.99)):
        value = waits_s[min(len(waits_s) - 1, int(share * len(waits_s)))]
        yield measured(f"receipt.{name}", value, "s", note=note, of=len(waits_s))
    updates = verdict.merged
    rate = updates / max(_collecting_s(samples), 1e-9)
    bare = 1e3 / commit_ms
    note = (
        f"{rate:.0f} merged updates a second while a round collects, over {bare:.0f} bare transactions of one row a"
        f" second on the same disk ({commit_ms:.1f} ms each)"
    )
    yield measured("updates.over_bare_commits", rate / bare, "ratio", note=note, of=updates)


def _collecting_s(samples: Sequence[Sample]) -> float:
    busy = {"offered", "collecting"}
    return sum(now.at_s - before.at_s for before, now in pairwise(samples) if now.state in busy and now.owed)


def _plot(samples: Sequence[Sample], path: Path) -> None:
    at_s = [sample.at_s for sample in samples]
    figure = Plot(figsize=(8, 5), layout="constrained")
    memory, queue = figure.subplots(2, sharex=True)
    memory.plot(at_s, [sample.rss_mb for sample in samples])
    memory.axhline(MAX_RSS_MB, linestyle="--", color="grey")
    memory.set(ylabel="resident set, MB", ylim=(0, None))
    queue.plot(at_s, [sample.owed for sample in samples], label="updates without a receipt")
    queue.plot(at_s, [sample.outbox for sample in samples], label="messages in the outbox")
    queue.plot(at_s, [sample.present for sample in samples], label="devices online", color="grey")
    queue.set(xlabel="seconds", ylim=(0, None))
    queue.legend(loc="upper right")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(svg(figure))


def _arguments() -> Namespace:
    parser = options(__doc__, quick="50 devices, 3 rounds, a narrow network for the cost")
    parser.add_argument("--agents", type=int, help="virtual devices (default 1000; with --default, 1000 and 10000)")
    parser.add_argument("--tenth", action="store_true", help="with --default: first a tenth of --agents, to compare")
    parser.add_argument("--default", action="store_true", help="a pretrained fleet with a solved classifier")
    parser.add_argument("--leaves", action="store_true", help="with --default: a root and leaf aggregators")
    parser.add_argument("--joint", action="store_true", help="with --default: also an energy limit for the whole fleet")
    parser.add_argument("--rounds", type=int, help="rounds (default 30)")
    parser.add_argument("--asked", type=float, default=0.0, help="share selected per round (default: all, up to 1,024)")
    parser.add_argument("--churn", type=float, default=0.2, help="share of devices offline at any time (default 0.2)")
    parser.add_argument("--absence", type=float, help="mean seconds of an absence (default 60, quick 5)")
    parser.add_argument("--deadline", type=float, help="round deadline in seconds (default 30, quick 5)")
    parser.add_argument("--patience", type=float, default=7200, help="timeout of the run, in seconds")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="copy the aggregator's folder and the ledgers here")
    arguments = parser.parse_args()
    usual = 50 if arguments.quick else 1000
    largest = arguments.agents or 10 * usual
    arguments.sizes = [largest // 10, largest] if arguments.tenth or not arguments.agents else [largest]
    arguments.agents = arguments.agents or usual
    arguments.rounds = arguments.rounds or (3 if arguments.quick else ROUNDS)
    arguments.absence = arguments.absence or (5.0 if arguments.quick else 60.0)
    arguments.deadline = arguments.deadline or (5.0 if arguments.quick else 30.0)
    return arguments
