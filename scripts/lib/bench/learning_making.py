"""What it costs the aggregator's child process to make a rung, for `scripts/bench/learning --making`."""

import os
import re
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from evidence import Figure, at_most, measured

from bitfleet.aggregator import config
from bitfleet.aggregator.models import backbone, calibrating
from bitfleet.common.files.cache import OFF, VARIABLE
from bitfleet.common.progress import Progress, ignore
from bitfleet.export.workers import run_one
from bitfleet.protocol.model.rungs import at_four_bits, needs_training, parse_rung
from bitfleet.simulation.local.in_process import Aggregator

MOST_S: Final = at_most(35)
MOST_MB: Final = at_most(520)
"""This leaves room for the aggregator itself on a board with 1 GB."""


@dataclass(frozen=True, slots=True)
class _Cost:
    cpu_s: float
    peak_mb: float


def figures(name: str, start: Path | None) -> Iterator[Figure]:
    """Make a rung from the pretrained network and, below four bits, also from the four-bit rung."""
    rung = parse_rung(name)
    with TemporaryDirectory(prefix="bitfleet-bench-") as folder:
        settings = config.load(environment={}, overrides={"state_dir": Path(folder), "start": start})
        with closing(Aggregator(settings)) as fleet, fleet.context.store.reading() as session:
            origin = backbone.origin(session).digest
        blobs = fleet.blobs
        yield from _measured(f"{name}.making", calibrating.quantize, (blobs.folder, origin, name))
        if needs_training(rung):
            teacher = str(at_four_bits(rung))
            digest = blobs.put(calibrating.quantize((blobs.folder, origin, teacher)))
            yield from _measured(f"{name}.deriving", calibrating.derive, (blobs.folder, digest, name))


def _measured(prefix: str, make: calibrating.Make, task: calibrating.Task) -> Iterator[Figure]:
    cost = run_one(partial(_cost, make), task, ignore)
    if cost is None:
        raise SystemExit(f"{prefix}: the process was killed")
    yield measured(f"{prefix}.time", cost.cpu_s, "s", MOST_S, "of processor time", digits=1)
    yield measured(f"{prefix}.memory", cost.peak_mb, "MB", MOST_MB, "resident, at the peak", digits=0)


def _cost(make: calibrating.Make, task: calibrating.Task, progress: Progress) -> _Cost:
    os.environ[VARIABLE] = OFF
    calibrating.in_child(make, task, progress)
    (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text(encoding="utf-8"))
    return _Cost(time.process_time(), int(peak_kib) * 1024 / 1e6)
