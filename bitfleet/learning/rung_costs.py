"""Time the rungs of a fleet on this machine, or predict them for a board, before the lower ones are quantized."""

import json
import logging
import platform
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.pretrained import cache
from bitfleet.aggregator.models import backbone, quantizing
from bitfleet.aggregator.models.timing_files import roughly_quantized, with_classes
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.scheduler.ladder import requests
from bitfleet.edge.inference.kernel_choice import describe_machine
from bitfleet.edge.measure.meters.choose import AUTO, open_meter
from bitfleet.edge.measure.pictures import pictures_or_noise, time_reading
from bitfleet.edge.system.board import processor, work_mj
from bitfleet.edge.system.stopwatch import MS_PER_S
from bitfleet.errors import Error
from bitfleet.model import Measurement, Model, Rung
from bitfleet.protocol.costs.boards import BOARDS, SHORT_NAMES, Board, board_of
from bitfleet.protocol.costs.cost_model import Inference, Source, predict_on_board, predict_reading
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of, with_pixels

OnStep = Callable[[str], object]
Files = Iterator[tuple[Precision, bytes]]
PREDICTED: Final = "predicted"

log = logging.getLogger("bitfleet")


def measured(
    context: JobContext,
    names: Sequence[str],
    data: Path,
    classes: int,
    begin: OnStep,
    *,
    refresh: bool,
    after_pause: bool = False,
) -> dict[str, Rung]:
    """Return these rungs by name. Without `refresh`, today's earlier timings of this architecture are reused."""
    top = quantize_top(context, begin)

    def measure() -> bytes:
        files = _files(context, top, names, classes)
        found = _timed(context, files, _sample(data, context), begin, after_pause=after_pause)
        return json.dumps({name: asdict(rung) for name, rung in found.items()}).encode()

    key = cache.key_of("timings", str(after_pause), context.job.architecture, str(classes), *names, _conditions())
    rungs = _parsed(cache.cached(key, measure, refresh=refresh, is_lasting=lambda new: not _disturbance(_parsed(new))))
    if why := _disturbance(rungs):
        log.warning("the times are estimated from processor time: %s", why)
    for name, rung in rungs.items():
        if rung.cost.note:
            log.warning("the energy of %s is %s", name, rung.cost.note)
    return rungs


def _parsed(stored: bytes) -> dict[str, Rung]:
    return {name: Rung(**each | {"cost": Measurement(**each["cost"])}) for name, each in json.loads(stored).items()}


def _disturbance(rungs: dict[str, Rung]) -> str:
    return next((rung.cost.disturbance for rung in rungs.values() if rung.cost.disturbance), "")


def predicted(context: JobContext, board: str, classes: int, begin: OnStep) -> dict[str, Rung]:
    """Return the rungs by name, with the costs that a fleet expects of a board that has not measured them."""
    network = context.job.network
    found = {}
    for rung, onnx in _files(context, quantize_top(context, begin), rung_names(context), classes):
        cost = _measurement(predict_on_board(board, network, rung), BOARDS[SHORT_NAMES[board][0]])
        pixels = network_of(rung, network).input_shape[-1]
        found[str(rung)] = Rung(str(precision_of(rung)), pixels, len(onnx), cost, str(rung))
    return found


def with_reading(
    rungs: Mapping[str, Rung], network: Architecture, files: Sequence[Path], board: str | None
) -> dict[str, Rung]:
    """Add what it takes to read one of the files at each rung's size: timed here, and scaled for a `board`."""
    shapes = {name: network_of(parse_rung(name), network).input_shape for name in rungs}
    costs = {shape: _reading_cost(time_reading(files, shape), board) for shape in dict.fromkeys(shapes.values())}
    return {name: replace(rung, reading=costs[shapes[name]]) for name, rung in rungs.items()}


def _reading_cost(reading_ms: float, board: str | None) -> Measurement | None:
    if not reading_ms:
        return None
    here = board_of(processor())
    if board is None:
        cost = Inference(reading_ms, work_mj(reading_ms / MS_PER_S), Source.MODELLED)
        return _measurement(cost, here)
    return _measurement(predict_reading(board, reading_ms, here), BOARDS[SHORT_NAMES[board][0]])


def _measurement(cost: Inference, board: Board) -> Measurement:
    total_mj = cost.energy_mj + board.idle_w * cost.time_ms
    return Measurement(cost.time_ms, cost.energy_mj, cost.source.value, total_mj, up_to=cost.up_to)


def rung_names(context: JobContext) -> list[str]:
    """Name the ladder's rungs, and any other that has been requested."""
    with context.store.reading() as session:
        return requests.all_rungs(session, context.job)


def _conditions() -> str:
    """Describe what timings depend on. The date stands for the rest, such as the temperature."""
    with open_meter(AUTO) as opened:
        meter = opened.meter.description
    return f"{platform.node()} {describe_machine()} {meter} {datetime.now(UTC):%F}"


def _sample(data: Path, context: JobContext) -> Path:
    """Save a few pictures in the fleet's folder, so that a large source is not searched again for each rung."""
    path = context.fleet.blobs.folder.with_name("sample.npz")
    pictures_NCHW = pictures_or_noise(context.job.network.input_shape, data)
    np.savez(path, pictures=pictures_NCHW, labels=np.zeros(len(pictures_NCHW), np.int64))
    return path


def _timed(context: JobContext, files: Files, pictures: Path, begin: OnStep, *, after_pause: bool) -> dict[str, Rung]:
    """Measure each rung with the network's weights and the user's pictures, because the kernels skip zeros."""
    found = {}
    for rung, onnx in files:
        begin(f"measuring {with_pixels(str(rung), context.job.network)}")
        timed = Model(onnx)
        cost = timed.measure(pictures=pictures, after_pause=after_pause)
        found[str(rung)] = Rung(timed.precision, timed.pixels, len(onnx), cost, str(rung))
    return found


def _files(context: JobContext, top: str, names: Sequence[str], classes: int) -> Files:
    """Yield each rung with a file of its size and speed."""
    model = with_classes(context.models.read(top), classes)
    for rung in map(parse_rung, names):
        yield rung, roughly_quantized(model, rung)


def quantize_top(context: JobContext, begin: OnStep) -> str:
    """Quantize the network for the top rung, which the fleet would do next anyway. Return its digest."""
    begin("quantizing the network")
    with context.store.reading() as session:
        origin = backbone.origin(session)
        if inherited := backbone.quantized(session, origin.backbone).get(str(TOP)):
            return inherited
    quantizing.request(context, origin.backbone, origin.digest, str(TOP))
    while quantizing.is_running(context):
        time.sleep(0.05)
        quantizing.collect(context)
    if quantizing.failure(context, str(TOP)):
        raise Error(quantizing.progress(context, str(TOP)))
    with context.store.reading() as session:
        return backbone.integers_of(session, origin)
