"""Keeps the files with which devices time a job's ladder. They are made when the first device asks.

They are not among the blobs, of which those that no row refers to are removed after each round.
"""

import logging
import shutil
from hashlib import sha256
from pathlib import Path
from threading import Lock
from typing import Final
from weakref import WeakKeyDictionary

from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.models import backbone
from bitfleet.aggregator.models.quantizing import _run_task
from bitfleet.aggregator.models.timing_files import timed_rungs, timing_file
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.common.progress import ignore
from bitfleet.protocol.wire.ladder import TimingFile

log = logging.getLogger(__name__)

_MAKING: Final = Lock()
_LISTED: Final = WeakKeyDictionary[JobContext, tuple[tuple[str, ...], tuple[TimingFile, ...]]]()
"""By job, the model and rungs that its files were made from, and those files."""


def timing_files(context: JobContext) -> tuple[TimingFile, ...]:
    """List the files of the `timed_rungs`, or none without a ladder. Raises AggregatorError or OSError."""
    if not context.job.rungs:
        return ()
    with context.store.reading() as session:
        top = backbone.quantized(session, backbone.origin(session).backbone).get(TOP_RUNG)
    if top is None:
        raise AggregatorError("the network is still being quantized")
    rungs = timed_rungs(context.job)
    folder = _folder(context.fleet) / context.name
    with _MAKING:
        inputs, files = _LISTED.get(context, ((), ()))
        if inputs != (top, *rungs) or not all((folder / each.digest.hex()).exists() for each in files):
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
            files = tuple(_stored(context, top, rung, folder) for rung in rungs)
            _LISTED[context] = (top, *rungs), files
    return files


def find_timing_file(fleet: FleetContext, digest: str) -> Path | None:
    paths = (_folder(fleet) / job / digest for job in list(fleet.jobs))
    return next(filter(Path.is_file, paths), None)


def _stored(context: JobContext, top: str, rung: str, folder: Path) -> TimingFile:
    log.info("making a file with which devices time %s", rung)
    onnx = _run_task(context, timing_file, (context.fleet.blobs.folder, top, rung), ignore)
    digest = sha256(onnx).digest()
    (folder / digest.hex()).write_bytes(onnx)
    return TimingFile(rung, digest, len(onnx))


def _folder(fleet: FleetContext) -> Path:
    return fleet.blobs.folder.with_name("timing")
