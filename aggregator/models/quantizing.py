"""Quantize backbones in the background, one at a time.

A large network is quantized in a child process. Its memory then goes back to the system, and if there is too little,
the kernel kills the child rather than the aggregator. Only a service does so: a child would run a user's script again.
"""

import logging
import shutil
import time
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from pathlib import Path
from threading import Lock, Thread
from typing import Final
from weakref import WeakKeyDictionary

from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.jobs.pretrained import cache
from bitfleet.aggregator.models import backbone, calibrating
from bitfleet.aggregator.models.timing_files import timed_rungs, timing_file
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.waits import Wait, Why
from bitfleet.aggregator.storage.tables import QuantizedBackbone
from bitfleet.common.progress import Progress, ProgressLog, ignore
from bitfleet.export.blas import one_thread
from bitfleet.export.workers import run_one
from bitfleet.protocol.wire.ladder import TimingFile

LARGE: Final = 1_000_000
"""Networks with fewer parameters are quantized in less time than a process takes to start."""
RETRY_S: Final = 60.0

log = logging.getLogger("bitfleet.aggregator")


@dataclass
class _State:
    """A job's running quantization (backbone, rung, result), and by rung why one failed and when it is tried again."""

    running: tuple[str, str, Future[bytes]] | None = None
    failures: dict[str, tuple[str, float]] = field(default_factory=dict)
    fraction: float = 0.0


_STATES: Final = WeakKeyDictionary[JobContext, _State]()


def request(
    context: JobContext, backbone: str, digest: str, rung: str, expected: str = "", *, is_teacher: bool = False
) -> None:
    """Start to quantize the model `digest` for a rung, unless another is being quantized or this one just failed.

    A result that replaces a damaged file must have its `expected` digest, or the stored sums would not fit it.
    A model that `is_teacher` is a trained one at four bits.
    """
    state = _STATES.setdefault(context, _State())
    if state.running is not None or context.fleet.monotonic() < state.failures.get(rung, ("", -float("inf")))[1]:
        return
    log.info("quantizing the network at %s, once; this can take a minute, or several on a small board", rung)
    result = Future[bytes]()
    result.add_done_callback(lambda _: context.fleet.wake())
    state.running = backbone, rung, result
    state.fraction = 0.0
    make = calibrating.derive if is_teacher else calibrating.quantize
    # A daemon thread, so that shutdown does not wait for it.
    Thread(target=_work, args=(context, make, digest, rung, expected, result), name="quantize", daemon=True).start()


def _work(
    context: JobContext, make: calibrating.Make, digest: str, rung: str, expected: str, result: Future[bytes]
) -> None:
    task = context.fleet.blobs.folder, digest, rung
    state = _STATES[context]
    lines = ProgressLog(log.info, time.monotonic)

    def report(done: int, total: int) -> None:
        state.fraction = done / total
        lines.update(f"quantizing the network at {rung}", state.fraction)

    try:
        made = _run_task(context, make, task, report)
        if expected not in {"", sha256(made).hexdigest()}:
            result.set_exception(AggregatorError("the result differs from the damaged file"))
        else:
            result.set_result(made)
    except MemoryError:
        result.set_exception(AggregatorError("there is not enough memory"))
    except Exception as error:  # noqa: BLE001 (`collect` reports it)
        result.set_exception(error)


def _run_task(context: JobContext, make: calibrating.Make, task: calibrating.Task, report: Progress) -> bytes:
    """Do a task, in a child if the network is large. Raises AggregatorError if the child is killed."""
    if context.job.network.parameters < LARGE or not context.fleet.has_background:
        with one_thread():
            return make(task, report)
    if make is calibrating.quantize and (cached := cache.read_cached(calibrating.cache_key(task))):
        return cached  # starting the child would take longer
    if not (made := run_one(partial(calibrating.in_child, make), task, report)):
        raise AggregatorError("its process was killed, probably for lack of memory")
    return made


def collect(context: JobContext) -> bool:
    """Store a finished quantization, and return whether there was one."""
    state = _STATES.get(context)
    if state is None or state.running is None or not state.running[2].done():
        return False
    (backbone, rung, result), state.running = state.running, None
    if error := result.exception():
        log.error("the network was not quantized at %s: %s", rung, error)
        state.failures[rung] = str(error) or type(error).__name__, context.fleet.monotonic() + RETRY_S
        return False
    state.failures.pop(rung, None)
    digest = context.fleet.blobs.put(result.result())
    with context.store.transaction() as session:
        session.merge(QuantizedBackbone(job=context.name, backbone=backbone, precision=rung, digest=digest))
    return True


def due_for_retry(context: JobContext) -> set[str]:
    failures = _STATES.get(context, _State()).failures
    return {rung for rung, (_, retry_s) in failures.items() if retry_s <= context.fleet.monotonic()}


def forget_failure(context: JobContext, rung: str) -> None:
    del _STATES[context].failures[rung]


def failure(context: JobContext, rung: str) -> str:
    """Say why the last attempt for a rung failed. Empty if it did not."""
    return _STATES.get(context, _State()).failures.get(rung, ("", 0.0))[0]


def is_running(context: JobContext) -> bool:
    return _STATES.get(context, _State()).running is not None


def under_way(context: JobContext) -> tuple[str, float] | None:
    """Return the rung that is being quantized, if any, and the fraction of that work that is done."""
    state = _STATES.get(context, _State())
    running = state.running
    return None if running is None else (running[1], state.fraction)


def as_wait(context: JobContext) -> Wait | None:
    """Like `under_way`, as a reason to wait."""
    running = under_way(context)
    return None if running is None else Wait(Why.QUANTIZING, running[0], done=running[1])


def progress(context: JobContext, rung: str) -> str:
    """Say in a sentence that a rung is being quantized, or why that failed."""
    if why := failure(context, rung):
        wait = Wait(Why.NOT_QUANTIZED, rung, detail=why)
    else:
        wait = as_wait(context) or Wait(Why.QUANTIZING, rung)
    return wait.sentence(context.job.rung_name)


# --- the roughly quantized files with which devices time a ladder, made when the first one asks ---
# They are not among the blobs, of which those that no row refers to are removed after each round.

_MAKING: Final = Lock()
_LISTED: Final = WeakKeyDictionary[JobContext, tuple[tuple[str, ...], tuple[TimingFile, ...]]]()
"""By job, the model and rungs that its files were made from, and those files."""


def list_timing_files(context: JobContext) -> tuple[TimingFile, ...]:
    """List the files of the `timed_rungs`, or none without a ladder. Raises AggregatorError or OSError."""
    if not context.job.rungs:
        return ()
    with context.store.reading() as session:
        top = backbone.quantized(session, backbone.origin(session).backbone).get(TOP_RUNG)
    if top is None:
        raise AggregatorError("the network is still being quantized")
    rungs = timed_rungs(context.job)
    folder = _timing_folder(context.fleet) / context.name
    with _MAKING:
        inputs, files = _LISTED.get(context, ((), ()))
        if inputs != (top, *rungs) or not all((folder / each.digest.hex()).exists() for each in files):
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
            files = tuple(_store_timing_file(context, top, rung, folder) for rung in rungs)
            _LISTED[context] = (top, *rungs), files
    return files


def find_timing_file(fleet: FleetContext, digest: str) -> Path | None:
    paths = (_timing_folder(fleet) / job / digest for job in list(fleet.jobs))
    return next(filter(Path.is_file, paths), None)


def _store_timing_file(context: JobContext, top: str, rung: str, folder: Path) -> TimingFile:
    log.info("making a file with which devices time %s", rung)
    onnx = _run_task(context, timing_file, (context.fleet.blobs.folder, top, rung), ignore)
    digest = sha256(onnx).digest()
    (folder / digest.hex()).write_bytes(onnx)
    return TimingFile(rung, digest, len(onnx))


def _timing_folder(fleet: FleetContext) -> Path:
    return fleet.blobs.folder.with_name("timing")
