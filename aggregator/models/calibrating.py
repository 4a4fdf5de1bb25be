"""Quantize a network for one rung, on synthetic pictures. A child process imports this module, so it imports little."""

from pathlib import Path
from typing import Final

from aggregator.merge.global_model import GlobalModel, profile_specs, shared_specs
from aggregator.pretrained import cache
from aggregator.storage.blobs import BlobReader
from export.calibration import synthetic
from export.calibration.calibrate import calibrated, stepped
from export.weights import Weights
from protocol.cli.heap import keep_small
from protocol.cli.progress import Progress, ignore
from protocol.model.precision import FP32, Precision
from protocol.model.rungs import network_of, parse_rung, precision_of

STEP_PICTURES: Final = 8
"""The number of pictures used to choose quantization steps, which is enough at eight bits."""


def quantize(task: tuple[Path, str, str], progress: Progress = ignore) -> bytes:
    """Quantize a stored model, given the folder of blobs, its digest and a rung. The result has only that profile.

    Raises:
        BlobError, ModelError: the model is missing or damaged.
        ExportError: the network cannot be calibrated at this precision.
    """
    folder, digest, name = task
    blobs = BlobReader(folder)
    key = cache.key_of("quantized", digest, name, str(synthetic.ENOUGH))
    return cache.cached(key, lambda: _quantized(GlobalModel.from_bytes(blobs.get(digest)), parse_rung(name), progress))


def _quantized(model: GlobalModel, rung: Precision, progress: Progress) -> bytes:
    network, precision = network_of(rung, model.network), precision_of(rung)
    weights = Weights(network, (FP32,), model.tensors(FP32))
    if min(precision.weight_bits, precision.activation_bits) == 8:
        found = stepped(weights, precision, synthetic.pictures(STEP_PICTURES, network.input_shape), progress)
    else:
        found = calibrated(weights, precision, synthetic.pictures(synthetic.ENOUGH, network.input_shape), progress)
    shared = {spec.name: found[spec.name] for spec in shared_specs(network)}
    own = {spec.name: found[spec.name] for spec in profile_specs(network, precision)}
    return GlobalModel(network.spec, shared, {str(precision): own}).to_bytes()


def quantize_in_child(task: tuple[Path, str, str], progress: Progress = ignore) -> bytes:
    keep_small()
    return quantize(task, progress)
