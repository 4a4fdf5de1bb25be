"""Quantize backbones in the background, one at a time.

A large network is quantized in a child process. Its memory then goes back to the system, and if there is too little,
the kernel kills the child rather than the aggregator.
"""

import logging
from concurrent.futures import Future
from dataclasses import dataclass, field
from threading import Thread
from typing import Final
from weakref import WeakKeyDictionary

from aggregator.context import JobContext
from aggregator.errors import AggregatorError
from aggregator.models import calibrating
from aggregator.storage.tables import QuantizedBackbone
from export.workers import run_all

LARGE: Final = 1_000_000
"""Networks with fewer parameters are quantized in less time than a process takes to start."""
RETRY_S: Final = 60.0

log = logging.getLogger("bitfleet.aggregator")


@dataclass
class _State:
    """A job's running quantization (backbone, rung, result), and by rung why one failed and when it is tried again."""

    running: tuple[str, str, Future[bytes]] | None = None
    failures: dict[str, tuple[str, float]] = field(default_factory=dict)


_STATES: Final = WeakKeyDictionary[JobContext, _State]()


def request(context: JobContext, backbone: str, digest: str, rung: str) -> None:
    """Start to quantize the model `digest` for a rung, unless another is being quantized or this one just failed."""
    state = _STATES.setdefault(context, _State())
    if state.running is not None or context.fleet.monotonic() < state.failures.get(rung, ("", -float("inf")))[1]:
        return
    log.info("quantizing the network at %s, once; this takes a few seconds, or minutes on a small board", rung)
    result = Future[bytes]()
    result.add_done_callback(lambda _: context.fleet.wake())
    state.running = backbone, rung, result
    # A daemon thread, so that shutdown does not wait for it.
    Thread(target=_work, args=(context, digest, rung, result), name="quantize", daemon=True).start()


def _work(context: JobContext, digest: str, rung: str, result: Future[bytes]) -> None:
    task = context.fleet.blobs.folder, digest, rung
    try:
        if context.job.network.parameters < LARGE:
            result.set_result(calibrating.quantize(task))
        elif made := dict(run_all(calibrating.quantize_in_child, {rung: task}, workers=1))[rung]:
            result.set_result(made)
        else:
            result.set_exception(AggregatorError("its process was killed, probably for lack of memory"))
    except Exception as error:  # noqa: BLE001 (`collect` reports it)
        result.set_exception(error)


def collect(context: JobContext) -> bool:
    """Store a finished quantization, and return whether there was one."""
    state = _STATES.get(context)
    if state is None or state.running is None or not state.running[2].done():
        return False
    (backbone, rung, result), state.running = state.running, None
    if error := result.exception():
        log.error("the network was not quantized at %s: %s", rung, error)
        state.failures[rung] = str(error), context.fleet.monotonic() + RETRY_S
        return False
    state.failures.pop(rung, None)
    digest = context.fleet.blobs.put(result.result())
    with context.store.transaction() as session:
        session.merge(QuantizedBackbone(backbone=backbone, precision=rung, digest=digest))
    return True


def is_running(context: JobContext) -> bool:
    return _STATES.get(context, _State()).running is not None


def progress(context: JobContext, rung: str) -> str:
    """Say in a sentence that a rung is being quantized, or why that failed."""
    if failure := _STATES.get(context, _State()).failures.get(rung):
        return f"The network could not be quantized at {rung}: {failure[0]}. This is tried again every minute."
    return f"The network is being quantized at {rung}, which takes a few seconds."
