"""Memory, CPU time and disk writes of an idle agent, as reported by the kernel.

    scripts/bench/idle                                        ten minutes
    scripts/bench/idle --quick                                one
    scripts/bench/idle --json docs/results/bench/idle.json

A real agent joins a real aggregator over a real broker. It sends feature sums of handwritten digits, fine-tunes two
rungs of ResNet18, and learns ten labels one by one, each of which brings a patch. Then it idles with its model loaded.
Memory includes its children. Bytes are those that it writes to the disk and to the journal, extrapolated to a day.
"""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final, Self

import psutil
from evidence import Figure, at_most, measured

from bench.budget_account import in_turn, some_pictures, write_digits
from bench.budget_poor import is_fine_tuned
from bench.harness import console, finish, options, scratch, wait
from bitfleet.simulation.local.photo_fleet import PhotoFleet, found_in
from bitfleet.simulation.local.processes import Child, cpu_s

MAX_MB: Final = at_most(125)
MAX_CORE_PERCENT: Final = at_most(0.25)
MAX_MB_A_DAY: Final = at_most(0.5)
RUNGS: Final = ("W8A8", "W4A4@128")
JOB: Final = {"precisions": RUNGS, "training_passes": 320, "passes_per_picture": 0, "gather_s": 0}
NAME: Final = "idle"
PICTURES: Final = 50
LABELS: Final = 10
SETTLE_S: Final = 75
"""The agent's worker process waits a minute for another task."""
DAY_S: Final = 86_400.0


@dataclass(frozen=True)
class Usage:
    """A snapshot of a process's resource usage."""

    at_s: float
    cpu_s: float
    written_bytes: int
    resident_bytes: int

    @classmethod
    def by(cls, agent: Child) -> Self:
        """Log lines count as written, since the journal writes them."""
        process = psutil.Process(agent.pid)
        written = process.io_counters().write_bytes + agent.log.stat().st_size
        resident = sum(each.memory_info().rss for each in (process, *process.children(recursive=True)))
        return cls(time.monotonic(), cpu_s(process), written, resident)


def main() -> None:
    parser = options(__doc__, quick="one minute")
    parser.add_argument("--seconds", type=int, default=600, metavar="N", help="how long to watch (600)")
    arguments = parser.parse_args()
    status = console.status("")
    with PhotoFleet(scratch(), status.update, JOB) as fleet:
        with status:
            agent = _put_to_work(fleet)
            rung = fleet.settled()[NAME]["model_precision"]
        wait(SETTLE_S, "letting it settle")
        before = Usage.by(agent)
        wait(60 if arguments.quick else arguments.seconds, "measuring the idle agent")
        figures = list(_figures(before, Usage.by(agent), rung))
    finish(arguments, figures, ("numpy", "cryptography", "paho-mqtt", "onnxruntime"))


def _put_to_work(fleet: PhotoFleet) -> Child:
    digits = write_digits(scratch() / "digits")
    agent = fleet.join(NAME, some_pictures(found_in(digits / "train"), PICTURES, first=0))
    for rung in RUNGS:
        fleet.api.put(f"/api/v1/ladder/{rung}/request", {"train": True})
        fleet.wait(partial(is_fine_tuned, fleet, rung), f"{rung} is fine-tuned")
    for label, file in in_turn(found_in(digits / "test"))[:LABELS]:
        version = fleet.newest()["version"]
        fleet.add(NAME, {label: [file]})
        fleet.wait(partial(fleet.running, version + 1), "the label is learned")
    return agent


def _figures(before: Usage, after: Usage, rung: str) -> Iterator[Figure]:
    span_s = after.at_s - before.at_s
    over = f"over {span_s:.0f} s"
    a_day_mb = (after.written_bytes - before.written_bytes) / span_s * DAY_S / 1e6
    core = 100 * (after.cpu_s - before.cpu_s) / span_s
    note = f"with {rung} loaded"
    yield measured("idle.resident", after.resident_bytes / 1e6, "MB", MAX_MB, note)
    yield measured("idle.core", core, "%", MAX_CORE_PERCENT, f"of one core, {over}")
    yield measured("idle.written", a_day_mb, "MB/day", MAX_MB_A_DAY, over)
