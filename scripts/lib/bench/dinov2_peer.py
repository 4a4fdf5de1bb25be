"""DINOv2 as PyTorch exports it, with 8-bit weights from ONNX Runtime's own quantizer."""

from importlib import import_module
from pathlib import Path

import torch
from samples.foreign_dinov2 import Dinov2

from bitfleet.aggregator.jobs.pretrained.network import pinned_weights
from bitfleet.edge.inference.session import runtime
from bitfleet.export.foreign.checkpoint import read_checkpoint
from bitfleet.export.writer import PICTURES
from bitfleet.protocol.networks.dinov2 import DINOV2


def quantized_by_onnxruntime(folder: Path) -> bytes:
    exported, folded, quantized = (folder / f"{name}.onnx" for name in ("exported", "folded", "quantized"))
    arrays = read_checkpoint(pinned_weights(DINOV2.source)).arrays
    network = Dinov2({name: torch.tensor(values) for name, values in arrays.items()}, DINOV2.pixels)
    picture = torch.zeros(1, *DINOV2.family.input_shape, dtype=torch.uint8)
    torch.onnx.export(network, (picture,), exported, input_names=[PICTURES], opset_version=20, dynamo=False)
    options = runtime().SessionOptions()
    options.graph_optimization_level = runtime().GraphOptimizationLevel.ORT_ENABLE_BASIC
    options.optimized_model_filepath = str(folded)
    runtime().InferenceSession(exported, options, disabled_optimizers=["MatMulAddFusion"])
    quantization = import_module("onnxruntime.quantization")  # after `runtime` has turned telemetry off
    quantization.quantize_dynamic(folded, quantized, ["MatMul"], per_channel=True, reduce_range=True)
    return quantized.read_bytes()
