"""The speed of exported models, compared with other runtimes in the same run.

    scripts/bench/inference                                   all parts, a few minutes
    scripts/bench/inference --part pretrained --data FOLDER   on your own photographs
    scripts/bench/inference --part pretrained --avx2          as on a processor without AVX-512 and VNNI

    pretrained   ImageNet's ResNet18, and the default network at the ladder's sizes, on photographs
    mobilenet    MobileNetV2 on photographs, against three runtimes in integers and in floats
    precisions   every precision and binary networks, untrained, on a synthetic picture; few activations are then zero
    start        whole processes that classify one picture
    threads      wall time with two threads; it needs two idle cores

The first three parts measure the CPU time of one thread, at batch 1 unless a name says otherwise. Models take turns,
and each result is the median of the ratios within a turn; milliseconds are only for context. Each turn starts with an
untimed inference to warm the caches, as consecutive camera frames would. "Standard operators" are ONNX Runtime's own
kernels. OpenVINO gets Q/DQ files, since it cannot read per-channel QLinearConv.
"""

import os
import subprocess
import sys
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import cycle, groupby
from pathlib import Path
from statistics import median
from typing import Final

import numpy as np
from evidence import Bound, Figure, Table, at_least, figure_table, typical
from PIL import Image
from sklearn.datasets import load_sample_images

from bench import device_path, runtimes
from bench.harness import console, finish, inference_ms, limited, options, progress, ratios, scratch
from bench.runtimes import Infer, Pictures
from bitfleet.aggregator.jobs.pretrained.layout import with_layout
from bitfleet.aggregator.jobs.pretrained.network import DEFAULT, load
from bitfleet.export import ort
from bitfleet.export.calibration import synthetic as scenes
from bitfleet.export.calibration.calibrate import calibrated, stepped
from bitfleet.export.graph import integer_numbers
from bitfleet.export.passes import to_onnx
from bitfleet.export.pictures import synthetic
from bitfleet.export.weights import Weights
from bitfleet.export.writer import attach_metadata
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import parse, variant
from bitfleet.protocol.networks.mobilenet import MOBILENET_V2
from bitfleet.protocol.networks.spec import CLASSIFIER, LAYOUT
from bitfleet.protocol.operators.onnx_file import UINT8, with_output
from bitfleet.protocol.targets import Form, rewritten
from bitfleet.provisioning.machine import describe_machine

PARTS: Final = ("pretrained", "mobilenet", "precisions", "start", "threads")
REPEATS: Final = 30
WARM_UP: Final = 3
CLASSES: Final = 10
PHOTOGRAPHS: Final = 21

PRETRAINED: Final = "pretrained resnet18 224×224"
LADDER: Final = {f"default {side}×{side}": side for side in (224, 160, 128, 96)}
MOBILENETS: Final = {f"mobilenetv2 {side}×{side}": side for side in (160, 128, 96, 64)}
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
NCNN: Final = "ncnn, int8"
NCNN_FLOATS: Final = "ncnn, fp32"
SMALL_RESNET: Final = "resnet18 W4A4@96"

PRECISIONS: Final = {
    RESNET: (FP32, "W8A8", "W4A4", "W2A4", "W1A8", "W1A4", KERNELS),
    RESNET_224: (FP32, "W8A8", "W4A4", "W2A4", "W1A8", "W1A4", KERNELS),
    BINARY: (FP32, "W8A8", KERNELS),
    BINARY_224: (FP32, "W8A8", KERNELS),
}


@dataclass(frozen=True)
class SpeedUp:
    """A required speed-up. VNNI helps ONNX Runtime's 8-bit kernels more than our narrower ones."""

    avx2: float
    vnni: float


OVER_PEERS: Final = {
    ONNXRUNTIME: 1.4,
    STATIC: 1.45,
    FP32: 1.95,
    OPENVINO.format("int8"): 1.7,
    OPENVINO.format(STATIC): 1.75,
    OPENVINO.format(FP32): 2.25,
    NCNN: 2.8,
    NCNN_FLOATS: 2.35,
}
"""MobileNetV2's required speed-up with AVX2."""
LIMITS: Final = {
    (PRETRAINED, "W8A8", ONNXRUNTIME): SpeedUp(1.8, 1.45),
    (PRETRAINED, "W4A4", ONNXRUNTIME): SpeedUp(2.2, 1.8),
    (PRETRAINED, "W8A8", OPENVINO.format("int8")): SpeedUp(1.6, 1.2),
    (PRETRAINED, "W8A8", NCNN): SpeedUp(2.0, 2.2),
    **{(network, "W4A4", "W8A8"): SpeedUp(1.15, 1.15) for network in LADDER},
    **{(network, "W8A8", peer): SpeedUp(ratio, 1.3) for network in MOBILENETS for peer, ratio in OVER_PEERS.items()},
    ("mobilenetv2 128×128", "W8A8", SMALL_RESNET): SpeedUp(1.45, 1.0),
    (RESNET, "W8A8", FP32): SpeedUp(2.8, 3.9),
    (BINARY, KERNELS, FP32): SpeedUp(10.5, 8.0),
    (BINARY, KERNELS, ONNXRUNTIME): SpeedUp(5.9, 3.1),
    (BINARY_224, KERNELS, FP32): SpeedUp(8.0, 6.8),
    (RESNET, KERNELS, ONNXRUNTIME): SpeedUp(5.5, 2.1),
    (RESNET_224, KERNELS, ONNXRUNTIME): SpeedUp(4.1, 2.1),
} | {
    (network, name, over): least
    for network in (RESNET, RESNET_224)
    for name, over, least in (
        ("W8A8", OPENVINO.format(STATIC), SpeedUp(1.15, 1.0)),
        ("W4A4", ONNXRUNTIME, SpeedUp(1.9, 1.3)),
        ("W2A4", ONNXRUNTIME, SpeedUp(1.9, 1.35)),
        ("W1A8", ONNXRUNTIME, SpeedUp(1.6, 1.05)),
        ("W1A4", ONNXRUNTIME, SpeedUp(2.5, 1.35)),
    )
}
"""By network, subject and the subject that it is compared with."""
FURTHER: Final = (
    *((network, "W4A8", "W8A8") for network in MOBILENETS),
    *((network, "W8A8", ONNXRUNTIME) for network in (*LADDER, RESNET, RESNET_224)),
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
    batches: list[Pictures]
    file_bytes: int
    latency_ms: list[float] = field(default_factory=list)


def main() -> None:
    parser = options(__doc__, quick="quarter width and small pictures, without limits")
    parser.add_argument("--repeats", type=int, default=REPEATS, help=f"timed turns (default {REPEATS})")
    parser.add_argument("--part", nargs="+", choices=PARTS, default=PARTS, help="what to measure (default: all)")
    parser.add_argument("--data", type=Path, help="a folder with JPEG files (default: scikit-learn's two photographs)")
    parser.add_argument("--avx2", action="store_true", help="hide newer instructions from all runtimes")
    arguments = parser.parse_args()
    if arguments.avx2:
        _only_avx2()
    subjects: list[Subject] = []
    with console.status("exporting"):
        if "pretrained" in arguments.part and not arguments.quick:
            subjects += _pretrained(_photographs(arguments.data))
        if "mobilenet" in arguments.part and not arguments.quick:
            subjects += _mobilenet(_photographs(arguments.data))
        for name in SPECS if "precisions" in arguments.part else ():
            if not (arguments.quick and name in LARGE):
                subjects += _subjects(name, parse(SPECS[name].format(width=0.25 if arguments.quick else 1)))
    _take_turns(subjects, arguments.repeats)
    named = {(each.network, each.name): each for each in subjects}
    has_vnni = "vnni" in describe_machine(())["cpu"] and not arguments.avx2
    limits = {key: at_least(least.vnni if has_vnni else least.avx2) for key, least in LIMITS.items()}
    speeds = limited(_figures(named, limits), arguments)
    others = limited(_around(arguments), arguments)
    shown = figure_table([*(each for each in speeds if each.limit), *others])
    finish(arguments, speeds + others, ("numpy", "onnx", "onnxruntime", "openvino", "ncnn"), *_tables(named), shown)


def _only_avx2() -> None:
    """Run the benchmark again with `only_avx2.c` preloaded, unless it is."""
    library = scratch() / "only_avx2.so"
    if library.name not in os.environ.get("LD_PRELOAD", ""):
        build = ["cc", "-shared", "-fPIC", "-o", str(library), str(Path(__file__).with_name("only_avx2.c"))]
        subprocess.run(build, check=True)
        sys.exit(subprocess.call(sys.orig_argv, env=os.environ | {"LD_PRELOAD": str(library)}))


def _take_turns(subjects: list[Subject], repeats: int) -> None:
    calls = [map(subject.infer, cycle(subject.batches)).__next__ for subject in subjects]
    for turn in progress(range(WARM_UP + repeats), "taking turns"):
        for subject, call in zip(subjects, calls, strict=True):
            latency_ms = inference_ms(call)
            if turn >= WARM_UP:
                subject.latency_ms.append(latency_ms / len(subject.batches[0]))


def _around(arguments: Namespace) -> Iterator[Figure]:
    if "start" in arguments.part:
        yield from device_path.start_up(arguments)
    if "threads" in arguments.part:
        yield from device_path.feature_threads(arguments)
        yield from device_path.step_threads(arguments)


def _photographs(folder: Path | None) -> list[Image.Image]:
    if folder is None:
        return [Image.fromarray(each[:, left:]) for each in load_sample_images().images for left in (0, 100, 200)]
    files = sorted(folder.rglob("*.[jJ][pP]*[gG]")) or sys.exit(f"{folder} has no JPEG files")
    return [Image.open(file).convert("RGB") for file in files[:: max(1, len(files) // PHOTOGRAPHS)]]


def _pretrained(photographs: list[Image.Image]) -> Iterator[Subject]:
    whole = load(Path(DEFAULT.name)).weights
    for weights, sides in ((whole, {PRETRAINED: 224}), (with_layout(whole), LADDER)):
        tensors = _calibrated(weights, "W4A4")
        for name, side in sides.items():
            network = variant(weights.architecture, input_shape=(3, side, side), classes=CLASSES)
            batches = _batches(photographs, side)
            models = {precision: _exported(network, precision, each) for precision, each in tensors.items()}
            for precision, model in models.items():
                yield Subject(name, precision, runtimes.onnxruntime(model), batches, len(model))
            exact = models["W8A8"]
            peers = {ONNXRUNTIME: runtimes.onnxruntime(exact, standard=True)}
            if name == PRETRAINED:
                peers[OPENVINO.format("int8")] = runtimes.openvino(rewritten(exact, Form.QDQ, as_exact=True))
                peers[NCNN] = runtimes.ncnn(integer_numbers(network, Precision(8, 8), tensors["W8A8"]))
                features = runtimes.openvino(rewritten(exact, Form.FLOAT, as_exact=True))(batches[0])["features"]
                assert np.corrcoef(features.ravel(), peers[NCNN](batches[0]))[0, 1] > 0.95, "ncnn runs another network"
            yield from (Subject(name, peer, infer, batches, len(exact)) for peer, infer in peers.items())


def _batches(photographs: list[Image.Image], side: int) -> list[Pictures]:
    return [np.asarray(each.resize((side, side))).transpose(2, 0, 1)[None].copy() for each in photographs]


def _mobilenet(photographs: list[Image.Image]) -> Iterator[Subject]:
    weights = load(Path(MOBILENET_V2.source.repository)).weights
    tensors = _calibrated(weights, "W4A8")
    for name, side in MOBILENETS.items():
        network = variant(weights.architecture, input_shape=(3, side, side), classes=CLASSES)
        batches = _batches(photographs, side)
        models = {precision: _exported(network, precision, each) for precision, each in tensors.items()}
        models[FP32] = _exported(network, FP32, _with_few_classes(weights.at(Precision.parse(FP32))))
        models[STATIC] = runtimes.quantized(models[FP32], network)
        for precision, model in models.items():
            yield Subject(name, precision, runtimes.onnxruntime(model), batches, len(model))
        exact = models["W8A8"]
        yield Subject(name, ONNXRUNTIME, runtimes.onnxruntime(exact, standard=True), batches, len(exact))
        models["int8"] = rewritten(exact, Form.QDQ, as_exact=True)
        for of in ("int8", STATIC, FP32):
            yield Subject(name, OPENVINO.format(of), runtimes.openvino(models[of]), batches, len(models[of]))
        (layout,) = ort.run(ort.session(with_output(exact, LAYOUT, UINT8)), batches[0], [LAYOUT])
        for peer, of in ((NCNN, "W8A8"), (NCNN_FLOATS, FP32)):
            infer = runtimes.ncnn(integer_numbers(network, Precision(8, 8), tensors["W8A8"]), in_floats=of == FP32)
            assert np.corrcoef(layout.ravel(), infer(batches[0]).ravel())[0, 1] > 0.95, "ncnn runs another network"
            yield Subject(name, peer, infer, batches, len(models[of]))
        if (name, "W8A8", SMALL_RESNET) in LIMITS:
            yield _small_resnet(name, photographs)


def _small_resnet(beside: str, photographs: list[Image.Image]) -> Subject:
    weights = with_layout(load(Path(DEFAULT.name)).weights)
    network = variant(weights.architecture, input_shape=(3, 96, 96), classes=CLASSES)
    model = _exported(network, "W4A4", _calibrated(weights, "W4A4")["W4A4"])
    return Subject(beside, SMALL_RESNET, runtimes.onnxruntime(model), _batches(photographs, 96), len(model))


def _calibrated(weights: Weights, narrow: str) -> dict[str, Tensors]:
    """Quantize as a fleet does, but once for all sizes, and with a usual number of classes."""
    network = variant(weights.architecture, input_shape=(3, 128, 128))
    small = Weights(network, (Precision.parse(FP32),), weights.at(Precision.parse(FP32)))
    shown = scenes.pictures(scenes.ENOUGH, network.input_shape)
    return {
        "W8A8": _with_few_classes(stepped(small, Precision(8, 8), shown[:8])),
        narrow: _with_few_classes(calibrated(small, Precision.parse(narrow), shown)),
    }


def _with_few_classes(tensors: Tensors) -> Tensors:
    return {name: each[:CLASSES] if name.startswith(CLASSIFIER) else each for name, each in tensors.items()}


def _subjects(name: str, network: Architecture) -> Iterator[Subject]:
    picture = synthetic(network).pictures_NCHW[:1]
    models = {precision: _exported(network, precision) for precision in PRECISIONS[name]}
    for precision, model in models.items():
        yield Subject(name, precision, runtimes.onnxruntime(model), [picture], len(model))
    for precision in ("W8A8", KERNELS):
        model = models[precision]
        yield Subject(
            name, STANDARD.format(precision), runtimes.onnxruntime(model, standard=True), [picture], len(model)
        )
    for batched, precision in BATCHED.items() if name == RESNET else ():
        model = models[precision]
        yield Subject(name, batched, runtimes.onnxruntime(model), [picture.repeat(BATCH, 0)], len(model))
    static = runtimes.quantized(models[FP32], network)
    yield Subject(name, STATIC, runtimes.onnxruntime(static), [picture], len(static))
    for of, model in ((FP32, models[FP32]), (STATIC, static)):
        yield Subject(name, OPENVINO.format(of), runtimes.openvino(model), [picture], len(model))


def _exported(network: Architecture, precision: str, tensors: Tensors | None = None) -> bytes:
    """Export a model with the metadata that devices use to choose kernels."""
    wanted = Precision.parse(precision)
    model = to_onnx(network, wanted, tensors or initial_tensors(network, wanted, 0))
    return attach_metadata(model, {"architecture": network.spec, "precision": precision})


def _tables(subjects: dict[tuple[str, str], Subject]) -> Iterator[Table]:
    columns: dict[str, Callable[[Subject], str]] = {
        "runs as": lambda row: row.name,
        "MB": lambda row: f"{row.file_bytes / 1e6:.2f}",
        "CPU ms": lambda row: f"{median(row.latency_ms):.2f}",
        "× ONNX Runtime": lambda row: f"{median(_ratios(row, subjects[row.network, ONNXRUNTIME])):.2f}",
        "× W8A8": lambda row: f"{median(_ratios(row, subjects[row.network, 'W8A8'])):.2f}",
    }
    for network, rows in groupby(subjects.values(), lambda row: row.network):
        yield Table.of(network, columns, rows)


def _figures(
    subjects: dict[tuple[str, str], Subject], limits: Mapping[tuple[str, str, str], Bound]
) -> Iterator[Figure]:
    over_fp32 = [(network, name, FP32) for network, name in subjects if name != FP32 and network in SPECS]
    for network, name, over in dict.fromkeys([*limits, *over_fp32, *FURTHER]):
        if subject := subjects.get((network, name)):
            ratios = _ratios(subject, subjects[network, over])
            bound = limits.get((network, name, over))
            key = f"{_slug(network)}.{_slug(name)}.{_slug(over)}_over"
            note = f"median of interleaved turns, CPU time, one thread; {median(subject.latency_ms):.2f} ms per picture"
            yield typical(key, ratios, "ratio", bound, note)


def _ratios(subject: Subject, usual: Subject) -> list[float]:
    """Return the speed-up over `usual` in each turn."""
    return ratios(usual.latency_ms, subject.latency_ms)


def _slug(name: str) -> str:
    return name.replace("×", "x").replace(", ", "-").replace(" ", "-")
