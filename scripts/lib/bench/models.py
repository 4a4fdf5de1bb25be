"""Measure what fewer bits and fewer pixels save and cost, and predict the times of boards.

    scripts/bench/models --data SETS/goods SETS/fruit     about four minutes, and one more for each further set

A fleet makes the default rungs, and others that differ from them in one respect, from each folder's `train`. Their
accuracy is that on `test`, without fine-tuning. The first folder's files take turns at batch 1 on one thread. Energy is
modelled: that processor time, multiplied by the power of one core. The download for a new classifier is the patch from
the second folder's file to the first one's. A prediction is the cost model's, from the time of the top rung.
"""

from collections.abc import Callable, Iterator, Mapping
from hashlib import sha256
from itertools import cycle
from pathlib import Path
from statistics import fmean, median
from typing import Final

import numpy as np
from evidence import Figure, at_most, measured, typical

from bench.harness import finish, in_new_process, inference_ms, options, peak_mb, progress, ratios, scratch
from bench.models_fleet import Files, learned
from bitfleet.edge.inference.models import from_bytes
from bitfleet.edge.inference.session import runtime
from bitfleet.edge.measure.board_check.synthetic import NETWORK, RUNGS
from bitfleet.edge.measure.pictures import batches_of, pictures_for
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.stopwatch import MS_PER_S
from bitfleet.model import Model
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import held_out_patch
from bitfleet.protocol.costs.boards import BOARDS, SHORT_NAMES
from bitfleet.protocol.costs.cost_model import predicted_ms, relative_time
from bitfleet.protocol.model import patch
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.operators import kernels

PREDICTED_BOARDS: Final = ("pi-zero-2", "pi4", "pi5")
OTHER_RUNGS: Final = ("W8A8@128", "W8A8@96", "W8A8@64", "W2A4@96")
FLOAT_PIXELS: Final = 96
TURNS: Final = 40
MOST_ERROR_PERCENT: Final = 25


def main() -> None:
    parser = options(__doc__, quick="only the default rungs")
    parser.add_argument(
        "--data", type=Path, nargs="+", required=True, metavar="FOLDER", help="class folders in train and test"
    )
    arguments = parser.parse_args()
    sets = {data: _files(data / "train", is_quick=arguments.quick) for data in progress(arguments.data, "learning")}
    first, *others = sets.values()
    figures = list(_costs(first, arguments.data[0] / "test"))
    for rung in progress(first, "testing"):
        figures.append(_accuracy(rung, sets))
        figures += _predicted(rung)
        if others:
            figures.append(_new_classifier(rung, others[0][rung], first[rung]))
    finish(arguments, figures, ("numpy", "onnxruntime"))


def _files(pictures: Path, *, is_quick: bool) -> dict[str, Files]:
    if is_quick:
        return learned(pictures, RUNGS)
    floats = learned(pictures, ["fp32"], FLOAT_PIXELS)  # a fleet has floats only at the size of its top rung
    return learned(pictures, RUNGS + OTHER_RUNGS) | {f"fp32@{FLOAT_PIXELS}": floats["fp32"]}


def _accuracy(rung: str, sets: Mapping[Path, Mapping[str, Files]]) -> Figure:
    right = {data: 100 * Model(files[rung].onnx).evaluate(data / "test").accuracy for data, files in sets.items()}
    note = "without fine-tuning; " + ", ".join(f"{data.name} {percent:.1f}" for data, percent in right.items())
    return measured(f"{rung}.accuracy", fmean(right.values()), "%", note=note, digits=2)


def _costs(files: Mapping[str, Files], pictures: Path) -> Iterator[Figure]:
    calls = {rung: _inference(each.onnx, pictures) for rung, each in files.items()}
    turns = [{rung: inference_ms(call) for rung, call in calls.items()} for _ in range(TURNS)]
    for rung, each in files.items():
        times_ms = [turn[rung] for turn in turns]
        file = scratch() / "model.onnx"
        file.write_bytes(each.onnx)
        yield measured(f"{rung}.file", len(each.onnx) / 1e6, "MB")
        yield typical(f"{rung}.time", times_ms, "ms", note="processor time of a picture")
        yield measured(f"{rung}.energy", work_mj(median(times_ms) / MS_PER_S), "mJ", note="modelled, above idle")
        yield measured(f"{rung}.memory", in_new_process(_memory_mb, file), "MB", note="peak growth of a process")
        if rung != RUNGS[0] and parse_rung(rung).activation_bits <= 8:
            yield _prediction_error(rung, median(ratios(times_ms, [turn[RUNGS[0]] for turn in turns])))


def _prediction_error(rung: str, share_of_top: float) -> Figure:
    predicted = relative_time(networks.parse(NETWORK), parse_rung(rung), kernels(runtime().__version__))
    error_percent = 100 * abs(predicted / share_of_top - 1)
    note = f"predicted {predicted:.3f} of the top rung's time, measured {share_of_top:.3f}"
    return measured(f"{rung}.prediction_error", error_percent, "%", at_most(MOST_ERROR_PERCENT), note)


def _memory_mb(file: Path) -> float:
    def load_and_run() -> None:
        session = from_bytes(file.read_bytes(), batch=1, threads=1).session
        session.infer(np.zeros((1, *session.network.input_shape), np.uint8))

    runtime()
    return peak_mb(load_and_run)


def _inference(onnx: bytes, pictures: Path) -> Callable[[], object]:
    """Return a function that runs the model on the next picture, as an agent does."""
    session = from_bytes(onnx, batch=1, threads=1).session
    singles = cycle(batches_of(pictures_for(session.network.input_shape, pictures), 1))
    return lambda: session.infer(next(singles))


def _new_classifier(rung: str, before: Files, after: Files) -> Figure:
    patch_bytes = len(patch.make(before.onnx, sha256(before.onnx).digest(), after.onnx))
    held_out = held_out_patch.make(before.held_out, after.held_out) or after.held_out
    note = f"a patch of {patch_bytes} bytes, and that of the held-out classifiers"
    return measured(f"{rung}.new_classifier", (patch_bytes + len(held_out)) / 1e6, "MB", note=note)


def _predicted(rung: str) -> Iterator[Figure]:
    for board in PREDICTED_BOARDS:
        name, kernel_set = SHORT_NAMES[board]
        time_ms = predicted_ms(BOARDS[name], networks.parse(NETWORK), parse_rung(rung), kernel_set)
        yield measured(f"{rung}.{board}.time", time_ms, "ms", note="predicted, best case")
        yield measured(f"{rung}.{board}.energy", time_ms * BOARDS[name].core_w, "mJ", note="best case, above idle")
