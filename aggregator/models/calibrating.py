"""Quantize a network for one rung, on synthetic pictures. A child process imports this module, so it imports little."""

from collections.abc import Callable
from math import ceil
from pathlib import Path
from typing import Final

from bitfleet.aggregator.jobs.pretrained import cache
from bitfleet.aggregator.merge.global_model import GlobalModel, profile_specs, shared_specs
from bitfleet.aggregator.storage.blobs import BlobReader
from bitfleet.common.memory import keep_heap_small
from bitfleet.common.progress import Progress, ignore
from bitfleet.export.arithmetic import UInt8
from bitfleet.export.calibration import refit, synthetic
from bitfleet.export.calibration.calibrate import calibrated, stepped
from bitfleet.export.weights import Weights
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.model.rungs import at_four_bits, needs_training, network_of, parse_rung, precision_of

STEP_PICTURES: Final = 8
"""The number of pictures used to choose quantization steps, which is enough at eight bits."""
REFIT_FACTOR: Final = 4
"""A refit takes this many times the usual number of pictures. Twice as many again gain less than a point."""

Task = tuple[Path, str, str]
Make = Callable[[Task, Progress], bytes]


def quantize(task: Task, progress: Progress = ignore) -> bytes:
    """Quantize a stored model, given the folder of blobs, its digest and a rung. The result has only that profile.

    Raises:
        BlobError, ModelError: the model is missing or damaged.
        ExportError: the network cannot be calibrated at this precision.
    """
    folder, digest, name = task
    blobs = BlobReader(folder)
    key = cache_key(task)
    return cache.cached(key, lambda: _quantized(GlobalModel.from_bytes(blobs.get(digest)), parse_rung(name), progress))


def cache_key(task: Task) -> str:
    _, digest, name = task
    return cache.key_of("quantized", digest, name, str(synthetic.ENOUGH))


def derive(task: Task, progress: Progress = ignore) -> bytes:
    """Like `quantize`, but fit a rung to a trained model of the same rung at four bits.

    The result is not cached, because a fleet must be able to remove what it has learned.
    """
    folder, digest, name = task
    model = GlobalModel.from_bytes(BlobReader(folder).get(digest))
    network = model.network
    precision = precision_of(parse_rung(name))
    teacher = refit.Network(network, at_four_bits(precision), model.tensors(at_four_bits(precision)))
    student = refit.Network(network, precision, teacher.tensors)
    refit.refit(student, teacher, synthetic.varied(_refit_pictures(network)), progress)
    return _encoded(network, precision, student.tensors)


def in_child(make: Make, task: Task, progress: Progress = ignore) -> bytes:
    keep_heap_small()
    return make(task, progress)


def _quantized(model: GlobalModel, rung: Precision, progress: Progress) -> bytes:
    network = network_of(rung, model.network)
    precision = precision_of(rung)
    weights = Weights(network, (FP32,), model.tensors(FP32))
    if network.is_frozen:  # it has no steps to find
        found = weights.at(precision)
    elif min(precision.weight_bits, precision.activation_bits) == 8:
        found = stepped(weights, precision, synthetic.pictures(STEP_PICTURES, network.input_shape), progress)
    elif needs_training(rung) and refit.can_refit(network):
        found = _refitted(weights, precision, progress)
    else:
        found = calibrated(weights, precision, synthetic.pictures(synthetic.ENOUGH, network.input_shape), progress)
    return _encoded(network, precision, found)


def _refitted(weights: Weights, precision: Precision, progress: Progress) -> Tensors:
    network = weights.architecture
    pictures = _refit_pictures(network)
    for_steps = pictures[: ceil(len(pictures) / REFIT_FACTOR)]
    student = refit.Network(network, precision, stepped(weights, precision, for_steps))
    refit.refit(student, refit.Network(network, FP32, weights.at(FP32)), synthetic.varied(pictures), progress)
    return student.tensors


def _refit_pictures(network: Architecture) -> UInt8:
    count = min(REFIT_FACTOR * synthetic.ENOUGH, refit.most_pictures(network))
    return synthetic.pictures(count, network.input_shape)


def _encoded(network: Architecture, precision: Precision, tensors: Tensors) -> bytes:
    shared = {spec.name: tensors[spec.name] for spec in shared_specs(network)}
    own = {spec.name: tensors[spec.name] for spec in profile_specs(network, precision)}
    return GlobalModel(network.spec, shared, {str(precision): own}).to_bytes()
