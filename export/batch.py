"""Run several exports in parallel, skipping duplicates and cached results.

Only the parent writes to the cache, so an interrupted batch leaves no partial files.
"""

import os
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import cache as once
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import msgpack
import numpy as np
import numpy.typing as npt

from bitfleet import export, protocol
from bitfleet.common.installation import installed_version
from bitfleet.common.progress import Progress, ignore
from bitfleet.export.arithmetic import UInt8
from bitfleet.export.cache_folder import read_entry, source_digest, write_entry
from bitfleet.export.check import Export, Report, export_model
from bitfleet.export.errors import ExportError
from bitfleet.export.workers import run_all
from bitfleet.export.writer import parse, read_metadata
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import Precision

# --- The cache ---
# Its keys are digests of all inputs (`ExportJob.key`).
# The body of an entry (`export.cache_folder`) is msgpack [model, accuracy, pictures, bit-equal, largest difference,
# predictions int64 little-endian].


class Cache:
    """A folder of exports. It may be deleted, in whole or in part, whenever no export is running.

    Raises:
        OSError: the folder cannot be created.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)

    def get(self, key: str) -> Export | None:
        """Return the cached export, or None if it is missing or damaged."""
        body = read_entry(self.folder, key)
        return None if body is None else _decode(body)

    def put(self, key: str, export: Export) -> None:
        """Store an export, replacing any entry with the same key.

        Raises:
            OSError: it cannot be written; nothing is left behind.
        """
        write_entry(self.folder, key, _encode(export))


def _encode(export: Export) -> bytes:
    report = export.report
    predictions = report.predictions_N.astype("<i8").tobytes()
    results = [report.pictures, report.bit_equal, report.largest_difference, predictions]
    body: bytes = msgpack.packb([export.model, export.accuracy, *results])
    return body


def _decode(body: bytes) -> Export | None:
    try:
        model, accuracy, pictures, bit_equal, difference, predictions = msgpack.unpackb(body)
        report = Report(pictures, bit_equal, difference, np.frombuffer(predictions, "<i8").astype(np.int64))
        return Export(model, sha256(model).hexdigest(), report, accuracy, read_metadata(parse(model)))
    except (ValueError, TypeError, msgpack.UnpackException, ExportError):
        return None


# --- Jobs ---

Outcome = Export | ExportError
"""A job's result; the error names its precision."""

_LIBRARIES: Final = ("numpy", "onnx", "onnxruntime")
"""The libraries whose versions can affect an export."""


@dataclass(frozen=True, slots=True, eq=False)
class ExportJob:
    """The arguments of one `export_model`."""

    architecture: Architecture
    precision: Precision
    tensors: Tensors = field(repr=False)
    pictures_NCHW: UInt8 = field(repr=False)
    labels_N: npt.NDArray[np.integer[Any]] | None = field(repr=False)
    metadata: Mapping[str, str]
    class_names: tuple[str, ...] | None = None

    def make(self) -> Export:
        """Run the export in this process.

        Raises:
            ExportError: see `export_model`.
        """
        return export_model(
            self.architecture,
            self.precision,
            self.tensors,
            pictures_NCHW=self.pictures_NCHW,
            labels_N=self.labels_N,
            metadata=self.metadata,
            class_names=self.class_names,
        )

    def key(self) -> str:
        """Hash everything that determines the file's bytes, including this code and its libraries (hex SHA-256)."""
        whole = sha256()
        for part in self._parts():
            whole.update(sha256(part).digest())
        return whole.hexdigest()

    def _parts(self) -> Iterator[bytes]:
        yield maker().encode()
        yield self.architecture.spec.encode()
        yield self.architecture.digest
        yield str(self.precision).encode()
        yield repr((sorted(self.metadata.items()), self.class_names)).encode()
        arrays: dict[str, npt.NDArray[Any]] = {f"tensor {name}": self.tensors[name] for name in sorted(self.tensors)}
        arrays["pictures"] = self.pictures_NCHW
        if self.labels_N is not None:
            arrays["labels"] = self.labels_N
        for name, values in arrays.items():
            yield f"{name} {values.dtype.str} {values.shape}".encode()
            yield np.ascontiguousarray(values).tobytes()


@once
def maker() -> str:
    """Identify the exporter by its versions and a digest of its source, which changes more often than the version."""
    libraries = [f"{name} {import_module(name).__version__}" for name in _LIBRARIES]
    return ", ".join([f"bitfleet {installed_version()} {source_digest(export, protocol)}", *libraries])


def export_all(
    jobs: Sequence[ExportJob],
    *,
    cache: Cache | None = None,
    workers: int | None = None,
    progress: Progress = ignore,
) -> list[Outcome]:
    """Run all jobs. Identical jobs run only once.

    Args:
        jobs: what to export.
        cache: where exports are looked up and stored; None disables caching.
        workers: the number of processes, by default one per core. With 1, jobs run in this process.
        progress: called after every distinct export.

    Returns:
        Each job's export or error, in order. A failed job does not affect the others.

    Raises:
        OSError: the cache cannot be written.
    """
    keys = [job.key() for job in jobs]
    distinct = dict(zip(keys, jobs, strict=True))
    found = {} if cache is None else {key: held for key in distinct if (held := cache.get(key)) is not None}
    outcomes: dict[str, Outcome] = dict(found)
    progress(len(outcomes), len(distinct))
    missing = {key: job for key, job in distinct.items() if key not in found}
    with closing(_run_jobs(missing, min(workers or cores(), len(missing)))) as made:
        for key, outcome in made:
            if cache is not None and isinstance(outcome, Export):
                cache.put(key, outcome)
            outcomes[key] = outcome
            progress(len(outcomes), len(distinct))
    return [outcomes[key] for key in keys]


def cores() -> int:
    """Count the cores available to this process, falling back to all cores of the machine."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def _run_jobs(jobs: Mapping[str, ExportJob], workers: int) -> Generator[tuple[str, Outcome]]:
    """Yield (key, outcome) as jobs finish."""
    if workers <= 1:
        for key, job in jobs.items():
            yield key, _outcome(job)
        return
    killed = []
    with closing(run_all(_outcome, jobs, workers)) as outcomes:
        for key, outcome in outcomes:
            if outcome is None:
                killed.append(key)
            else:
                yield key, outcome
    # A worker is usually killed for lack of memory, and a job that runs alone has more.
    for key in killed:
        ((_, outcome),) = run_all(_outcome, {key: jobs[key]}, 1)
        yield key, outcome or ExportError(f"{jobs[key].precision}: the process that exported it was killed")


def _outcome(job: ExportJob) -> Outcome:
    try:
        return job.make()
    except ExportError as error:
        named = str(error).startswith(f"{job.precision} ")
        return error if named else type(error)(f"{job.precision}: {error}")
    except MemoryError:
        return ExportError(f"{job.precision}: not enough memory")
