"""CPU time of exported models at each precision, compared with other runtimes in the same run.

    scripts/bench/inference                                            full width, 32×32 and 224×224, a few minutes
    scripts/bench/inference --quick                                    quarter width, 32×32
    scripts/bench/inference --json docs/results/bench/inference.json

The benchmark measures the CPU time of an otherwise idle process with one thread, at batch 1 unless a name says
otherwise. Models take turns, and each result is the median of the ratios within a turn; milliseconds are only for
context. Each turn starts with an untimed inference to warm the caches, as consecutive camera frames would.

Convolutions run in our own kernels (`protocol/operators`). W8A8 and W1A1 are run a second time in ONNX Runtime's own
kernels. The baselines are ONNX Runtime with its own `quantize_static` (QDQ, uint8 × int8 per channel, on synthetic
pictures), and OpenVINO with our fp32 file and with the QDQ file, since it cannot read per-channel QLinearConv. The
weights are untrained. At W8A8 latency depends on how many of them are large; training leaves fewer.
"""

import logging
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from pathlib import Path
from statistics import median
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from bitfleet.machine.evidence import Figure, Table, at_least, typical

from bench.harness import console, finish, inference_ms, limited, options, progress, ratios
from export import ort
from export.passes import to_onnx
from export.pictures import synthetic
from export.writer import LOGITS, PICTURES, attach_metadata
from protocol.model.architecture import Architecture
from protocol.model.initial import initial_tensors
from protocol.model.precision import Precision
from protocol.networks import parse

Pictures = npt.NDArray[np.uint8]
Infer = Callable[[Pictures], Any]

REPEATS: Final = 30
WARM_UP: Final = 3
CALIBRATION: Final = 16

RESNET: Final = "resnet18 32×32"
BINARY: Final = "binary18 32×32"
RESNET_224: Final = "resnet18 224×224"
BINARY_224: Final = "binary18 224×224"
SPECS: Final = {
    RESNET: "resnet18:width={width},stem=3x3,input=3x32x32,classes=10",
    BINARY: "binary18:width={width},input=3x32x32,classes=10",
    RESNET_224: "resnet18:width={width},stem=7x7,input=3x224x224,classes=1000",
    BINARY_224: "binary18:width={width},stem=3x3s2,input=3x224x224,classes=1000",
}
LARGE: Final = (RESNET_224, BINARY_224)

FP32: Final = "fp32"
KERNELS: Final = "W1A1"
STANDARD: Final = "{}, standard operators"
ONNXRUNTIME: Final = STANDARD.format("W8A8")
BATCH: Final = 16
BATCHED: Final = {f"{precision}, batch {BATCH}": precision for precision in ("W8A8", "W4A4")}
STATIC: Final = "quantize_static"
OPENVINO: Final = "OpenVINO, {}"


PRECISIONS: Final = {
    RESNET: (FP32, "W8A8", "W4A4", "W2A4", "W1A8", "W1A4", KERNELS),
    RESNET_224: (FP32, "W8A8", "W4A4", "W2A4", "W1A8", "W1A4", KERNELS),
    BINARY: (FP32, "W8A8", KERNELS),
    BINARY_224: (FP32, "W8A8", KERNELS),
}
LIMITS: Final = {
    (RESNET, "W8A8", FP32): at_least(2.05),
    (BINARY, KERNELS, FP32): at_least(8.0),
    (BINARY, KERNELS, ONNXRUNTIME): at_least(3.5),
    (BINARY_224, KERNELS, FP32): at_least(6.0),
} | {
    (network, name, over): at_least(ratio)
    for network in (RESNET, RESNET_224)
    for name, over, ratio in (
        ("W8A8", OPENVINO.format(STATIC), 1.0),
        ("W4A4", ONNXRUNTIME, 1.3),
        ("W2A4", ONNXRUNTIME, 1.5),
        ("W1A8", ONNXRUNTIME, 1.5),
        ("W1A4", ONNXRUNTIME, 2.5),
        (KERNELS, ONNXRUNTIME, 4.4),
    )
}
"""The required speed-up, by network, subject and the subject that it is compared with."""
FURTHER: Final = (
    *((network, name, "W8A8") for network in (RESNET, RESNET_224) for name in PRECISIONS[network][2:]),
    *((RESNET, name, precision) for name, precision in BATCHED.items()),
)
"""Ratios without a limit."""


@dataclass
class Subject:
    """A network at one precision in one runtime, and the CPU milliseconds per picture of its turns."""

    network: str
    name: str
    infer: Infer
    picture: Pictures
    file_bytes: int
    latency_ms: list[float] = field(default_factory=list)


def main() -> None:
    parser = options(__doc__, quick="quarter width and small pictures, without limits")
    parser.add_argument("--repeats", type=int, default=REPEATS, help=f"timed turns (default {REPEATS})")
    arguments = parser.parse_args()
    names = [name for name in SPECS if not (arguments.quick and name in LARGE)]
    subjects: list[Subject] = []
    for name in names:
        with console.status(f"exporting {name}"):
            subjects += _subjects(name, parse(SPECS[name].format(width=0.25 if arguments.quick else 1)))
    for turn in progress(range(WARM_UP + arguments.repeats), "taking turns"):
        for subject in subjects:
            latency_ms = inference_ms(partial(subject.infer, subject.picture))
            if turn >= WARM_UP:
                subject.latency_ms.append(latency_ms / len(subject.picture))
    named = {(each.network, each.name): each for each in subjects}
    figures = limited(_figures(named), arguments)
    finish(arguments, figures, ("numpy", "onnx", "onnxruntime", "openvino"), *_tables(named))


def _subjects(name: str, network: Architecture) -> Iterator[Subject]:
    picture = synthetic(network).pictures_NCHW[:1]
    models = {precision: _exported(network, precision) for precision in PRECISIONS[name]}
    for precision, model in models.items():
        yield Subject(name, precision, _onnxruntime(model), picture, len(model))
    for precision in ("W8A8", KERNELS):
        model = models[precision]
        yield Subject(name, STANDARD.format(precision), _onnxruntime(model, standard=True), picture, len(model))
    for batched, precision in BATCHED.items() if name == RESNET else ():
        model = models[precision]
        yield Subject(name, batched, _onnxruntime(model), picture.repeat(BATCH, 0), len(model))
    static = _quantized(models[FP32], network)
    yield Subject(name, STATIC, _onnxruntime(static), picture, len(static))
    for of, model in ((FP32, models[FP32]), (STATIC, static)):
        yield Subject(name, OPENVINO.format(of), _openvino(model), picture, len(model))


def _exported(network: Architecture, precision: str) -> bytes:
    """Export a model with the metadata that devices use to choose kernels."""
    wanted = Precision.parse(precision)
    model = to_onnx(network, wanted, initial_tensors(network, wanted, 0))
    return attach_metadata(model, {"architecture": network.spec, "precision": precision})


def _onnxruntime(model: bytes, *, standard: bool = False) -> Infer:
    session = ort.session(model, standard=standard)
    return lambda picture: ort.run(session, picture, [LOGITS])


def _openvino(model: bytes) -> Infer:
    import openvino  # noqa: PLC0415 (slow to load)

    core = openvino.Core()
    settings = {"INFERENCE_NUM_THREADS": 1, "NUM_STREAMS": 1, "PERFORMANCE_HINT": "LATENCY"}
    request = core.compile_model(core.read_model(model), "CPU", settings).create_infer_request()
    return lambda picture: request.infer({PICTURES: picture})


def _quantized(model: bytes, network: Architecture) -> bytes:
    """ONNX Runtime's static quantization of our fp32 file, as its documentation recommends it for x86."""
    from onnxruntime.quantization import (  # noqa: PLC0415 (slow to load)
        CalibrationDataReader,
        QuantFormat,
        QuantType,
        quantize_static,
    )

    class Reader(CalibrationDataReader):  # type: ignore[misc]
        def __init__(self) -> None:
            self.rows = iter([{PICTURES: row[None]} for row in synthetic(network).pictures_NCHW[:CALIBRATION]])

        def get_next(self) -> dict[str, Pictures] | None:
            return next(self.rows, None)

    logging.disable(logging.WARNING)  # it recommends a preprocessing that folds what our exporter has folded
    with tempfile.TemporaryDirectory() as folder:
        source, target = Path(folder, "fp32.onnx"), Path(folder, "int8.onnx")
        source.write_bytes(model)
        quantize_static(
            source,
            target,
            Reader(),
            quant_format=QuantFormat.QDQ,
            per_channel=True,
            activation_type=QuantType.QUInt8,
            weight_type=QuantType.QInt8,
        )
        return target.read_bytes()


def _tables(subjects: dict[tuple[str, str], Subject]) -> Iterator[Table]:
    columns: dict[str, Callable[[Subject], str]] = {
        "runs as": lambda row: row.name,
        "MB": lambda row: f"{row.file_bytes / 1e6:.2f}",
        "CPU ms": lambda row: f"{median(row.latency_ms):.2f}",
        "× fp32": lambda row: f"{median(_ratios(row, subjects[row.network, FP32])):.2f}",
        "× W8A8": lambda row: f"{median(_ratios(row, subjects[row.network, 'W8A8'])):.2f}",
    }
    for network, rows in groupby(subjects.values(), lambda row: row.network):
        yield Table.of(network, columns, rows)


def _figures(subjects: dict[tuple[str, str], Subject]) -> Iterator[Figure]:
    over_fp32 = [(network, name, FP32) for network, name in subjects if name != FP32]
    for network, name, over in dict.fromkeys([*LIMITS, *over_fp32, *FURTHER]):
        if subject := subjects.get((network, name)):
            ratios, bound = _ratios(subject, subjects[network, over]), LIMITS.get((network, name, over))
            key = f"{_slug(network)}.{_slug(name)}.{_slug(over)}_over"
            note = f"median of interleaved turns, CPU time, one thread; {median(subject.latency_ms):.2f} ms per picture"
            yield typical(key, ratios, "ratio", bound, note)


def _ratios(subject: Subject, usual: Subject) -> list[float]:
    """Return the speed-up over `usual` in each turn."""
    return ratios(usual.latency_ms, subject.latency_ms)


def _slug(name: str) -> str:
    return name.replace("×", "x").replace(", ", "-").replace(" ", "-")
