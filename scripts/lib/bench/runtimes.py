"""The runtimes that `bench/inference` compares, each on one thread."""

import logging
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bench.harness import scratch
from bitfleet.export import ort
from bitfleet.export.graph import FoldedInteger, Graph
from bitfleet.export.pictures import synthetic
from bitfleet.export.writer import LOGITS, PICTURES
from bitfleet.protocol.model.architecture import INPUT, Architecture, Kind, Layer

Pictures = npt.NDArray[np.uint8]
Infer = Callable[[Pictures], Any]

CALIBRATION: Final = 16
NCNN_FLOATS: Final = bytes(4)
NCNN_INT8: Final = (0x000D4B38).to_bytes(4, "little")
"""These precede the weights in ncnn's files."""


def onnxruntime(model: bytes, *, standard: bool = False) -> Infer:
    session = ort.session(model, standard=standard)
    return lambda picture: ort.run(session, picture, [LOGITS])


def disable_openvino_telemetry() -> None:
    """Call this before importing OpenVINO, which would load its converter, and with it the telemetry."""
    sys.modules["openvino.tools.ovc"] = None  # type: ignore[assignment]


def openvino(model: bytes) -> Infer:
    disable_openvino_telemetry()
    import openvino  # noqa: PLC0415 (slow to load)

    core = openvino.Core()
    settings = {"INFERENCE_NUM_THREADS": 1, "NUM_STREAMS": 1, "PERFORMANCE_HINT": "LATENCY"}
    request = core.compile_model(core.read_model(model), "CPU", settings).create_infer_request()
    return lambda picture: request.infer({PICTURES: picture})


def quantized(model: bytes, network: Architecture) -> bytes:
    """Quantize our fp32 file with ONNX Runtime, on synthetic pictures."""
    return quantized_on(model, synthetic(network).pictures_NCHW[:CALIBRATION])


def quantized_on(model: bytes, pictures_NCHW: Pictures, *, reduce_range: bool = False) -> bytes:
    """ONNX Runtime's static quantization of an fp32 file, as its documentation recommends it for x86."""
    from onnxruntime.quantization import (  # noqa: PLC0415 (slow to load)
        CalibrationDataReader,
        QuantFormat,
        QuantType,
        quantize_static,
    )

    class Reader(CalibrationDataReader):  # type: ignore[misc]
        def __init__(self) -> None:
            self.rows = iter([{PICTURES: row[None]} for row in pictures_NCHW])

        def get_next(self) -> dict[str, Pictures] | None:
            return next(self.rows, None)

    logging.disable(logging.WARNING)  # it recommends a preprocessing that folds what our exporter has folded
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder, "fp32.onnx")
        target = Path(folder, "int8.onnx")
        source.write_bytes(model)
        quantize_static(
            source,
            target,
            Reader(),
            quant_format=QuantFormat.QDQ,
            per_channel=True,
            reduce_range=reduce_range,
            activation_type=QuantType.QUInt8,
            weight_type=QuantType.QInt8,
        )
        return target.read_bytes()


def ncnn(graph: Graph[FoldedInteger], *, in_floats: bool = False) -> Infer:
    """Run a network's own weights up to its features, or up to the two layers that features with a layout pool.

    A block's integer convolutions are fused as by `ncnn2int8`.
    """
    import ncnn  # noqa: PLC0415 (slow to load)

    layers = graph.architecture.layers[:-1]
    ends: tuple[str, ...] = (layers[-1].name,)
    if layers[-1].kind is Kind.FEATURES:
        ends = layers[-1].inputs
        layers = layers[:-1]
    reads = Counter(name for layer in layers for name in layer.inputs)
    taken = Counter[str]()
    lines = [f"Input {INPUT} 0 1 {INPUT}"]
    data = b""
    for layer in layers:
        x = " ".join(f"{name}/{taken[name]}" if reads[name] > 1 else name for name in layer.inputs)
        y = layer.name
        taken.update(layer.inputs)
        if layer.kind is Kind.CONV:
            settings, weights = _ncnn_convolution(graph, layer, in_floats=in_floats)
            lines += [f"Convolution{'DepthWise' if layer.groups > 1 else ''} {y} 1 1 {x} {y} {settings}"]
            data += weights
        elif layer.kind is Kind.ADD and not layer.relu:
            lines += [f"BinaryOp {y} 2 1 {x} {y} 0=0"]
        elif layer.kind is Kind.ADD:
            lines += [f"BinaryOp {y}/sum 2 1 {x} {y}/sum 0=0", f"ReLU {y} 1 1 {y}/sum {y}"]
        else:
            lines += [f"Pooling {y} 1 1 {x} {y} {'0=0 1=3 2=2 3=1 5=1' if layer.kind is Kind.MAXPOOL else '0=1 4=1'}"]
        if reads[y] > 1:
            lines += [f"Split {y}/split 1 2 {y} {y}/0 {y}/1"]
    values = sum(int(line.split()[3]) for line in lines)
    (scratch() / "ncnn.param").write_text("\n".join(["7767517", f"{len(lines)} {values}", *lines, ""]))
    (scratch() / "ncnn.bin").write_bytes(data)
    net = ncnn.Net()
    coding = graph.codings[INPUT]
    net.opt.num_threads = 1
    net.opt.use_vulkan_compute = False
    net.load_param(str(scratch() / "ncnn.param"))
    net.load_model(str(scratch() / "ncnn.bin"))

    def infer(picture: Pictures) -> Any:
        extractor = net.create_extractor()
        real_CHW = (picture[0] - np.float32(coding.zero)) * np.float32(coding.step)
        extractor.input(INPUT, ncnn.Mat(real_CHW).clone())
        return [np.array(extractor.extract(name)[1]) for name in ends][-1]

    return infer


def _ncnn_convolution(graph: Graph[FoldedInteger], layer: Layer, *, in_floats: bool) -> tuple[str, bytes]:
    node = graph.nodes[layer.name]
    x = graph.coding_in(layer)
    y = graph.codings[layer.name]
    bias_O = node.bias_O * node.scale_O * x.step
    shape = f"0={len(bias_O)} 1={layer.kernel} 3={layer.stride} 4={layer.padding} 5=1 6={node.codes_OX.size}"
    if layer.groups > 1:
        shape += f" 7={layer.groups}"
    relu = f"9={int(y.zero == 0)}"  # in integers, saturation completes a ReLU6
    if in_floats:
        weight_OX = node.codes_OX.reshape(len(bias_O), -1) * node.scale_O[:, None]
        floats = np.concatenate([weight_OX.ravel(), bias_O]).astype(np.float32)
        return f"{shape} {'9=3 -23310=2,0.0,6.0' if layer.relu6 else relu}", NCNN_FLOATS + floats.tobytes()
    is_fused = [each.kind for each in graph.architecture.layers if layer.name in each.inputs] == [Kind.CONV]
    scales = [127 / (each.step * max(each.zero, 255 - each.zero)) for each in ((x, y) if is_fused else (x,))]
    floats = np.concatenate([bias_O, 1 / node.scale_O, scales]).astype(np.float32)
    scale_term = 100 * is_fused + (1 if layer.groups > 1 else 2)
    return f"{shape} 8={scale_term} {relu}", NCNN_INT8 + node.codes_OX.tobytes() + floats.tobytes()
