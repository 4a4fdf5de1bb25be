"""Merges one round as the aggregator does, for benchmarks to time and to measure its memory."""

import os
import tempfile
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path
from typing import Final

from bench.harness import in_new_process, peak_mb, scratch, timed
from bitfleet.aggregator.merge import PartialSum
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.robust import Entry, merge_robustly
from bitfleet.aggregator.merge.rules import Merging
from bitfleet.protocol.codec.payload import read
from bitfleet.protocol.model.precision import Precision

PRECISION: Final = "W4A8"
PICTURES: Final = 500


@dataclass(frozen=True)
class Cost:
    """The CPU time, peak memory growth and temporary disk space of a merge."""

    cpu_s: float
    peak_mb: float
    spool_mb: float


def cost(architecture: str, rule: str, updates: int, payloads: Sequence[bytes], *, spacing: int = 0) -> Cost:
    """Merge `updates` updates in a separate process, which cycles through the payloads and reads one at a time.

    Each device has `spacing` more pictures than the one before.
    """
    files = [scratch() / f"update-{device}" for device in range(len(payloads))]
    for file, payload in zip(files, payloads, strict=True):
        file.write_bytes(payload)
    # Return freed memory to the system. Otherwise the merge would reuse it and appear to need less.
    os.environ.update(MALLOC_MMAP_THRESHOLD_=str(1 << 16), OMP_NUM_THREADS="1")
    return in_new_process(_cost, architecture, rule, list(islice(cycle(files), updates)), spacing)


def base_of(architecture: str) -> GlobalModel:
    """A model with a profile for the precision that devices run."""
    return GlobalModel.fresh(architecture, seed=0).with_profile(Precision.parse(PRECISION))


def merged(base: GlobalModel, payloads: Iterable[bytes], pictures: Iterable[int]) -> GlobalModel:
    """Merge payloads into the next model by their mean, weighted by `pictures`."""
    total = PartialSum(base.architecture)
    for payload, count in zip(payloads, pictures, strict=False):
        total.add(read(payload), count)
    return total.finish(base)


def _robust(base: GlobalModel, merging: Merging, files: Sequence[Path]) -> int:
    """Merge with a robust rule, and return the bytes that it spooled to disk."""
    entries = [Entry(str(index), f"{index:04d}", PICTURES) for index in range(len(files))]
    with tempfile.TemporaryDirectory(dir=files[0].parent) as folder:
        return merge_robustly(
            base, merging, entries, lambda name: files[int(name)].read_bytes(), Path(folder)
        ).spool_bytes


def _cost(architecture: str, rule: str, files: Sequence[Path], spacing: int) -> Cost:
    base = base_of(architecture)
    merging = Merging.parse(rule)
    spool_bytes = 0

    def merge() -> None:
        nonlocal spool_bytes
        if merging.is_plain:
            pictures = (PICTURES + spacing * device for device in range(len(files)))
            merged(base, (file.read_bytes() for file in files), pictures)
        else:
            spool_bytes = _robust(base, merging, files)

    used_mb, cpu_s = timed(peak_mb, merge)
    return Cost(cpu_s, used_mb, spool_bytes / 1e6)
