"""Files that are as fast as the rungs of a ladder. Calibrating a rung would take half a minute, and only adds accuracy.

They have the network's weights, because the kernels skip zeros. A child process imports this module.
"""

from math import log
from typing import Final

import numpy as np

from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone, calibrating
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.storage.blobs import BlobReader
from bitfleet.common.progress import Progress, ignore
from bitfleet.export.passes import to_onnx
from bitfleet.export.writer import attach_metadata
from bitfleet.protocol.model.architecture import Architecture, Role, Tensors
from bitfleet.protocol.model.initial import derive_profile
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of
from bitfleet.protocol.wire.ladder import TIMING_ONLY

FITTED_INPUTS: Final = 4
USUAL_CLASSES: Final = 10
STEP_PER_BIT: Final = 1.6
"""A calibration makes up for each missing bit mostly by a larger step, and for the rest by clipping."""


def timed_rungs(job: Job) -> tuple[str, ...]:
    """Name a ladder's rungs, after fp32 to compare with. A frozen network has no file at fp32."""
    floats = () if job.network.is_frozen else (FP32,)
    return tuple(map(str, (*floats, *job.rungs)))


def timing_file(task: calibrating.Task, _: Progress = ignore) -> bytes:
    """Make the file of a rung or of fp32, from a stored model that is quantized for the top rung."""
    folder, digest, name = task
    model = with_classes(GlobalModel.from_bytes(BlobReader(folder).get(digest)), USUAL_CLASSES)
    return roughly_quantized(model, parse_rung(name), **{TIMING_ONLY: "true"})


def with_classes(pretrained: GlobalModel, classes: int) -> GlobalModel:
    layer_KJ = np.ones((classes, backbone.classifier_of(pretrained).shape[1]), np.float32)
    return backbone.with_classifier(pretrained, np.arange(classes), layer_KJ, classes)


def _activation_steps(network: Architecture, precision: Precision, top: Tensors) -> Tensors:
    """Adapt the top rung's steps to fewer bits, so that about as many activations are zero as after a calibration."""
    steps = {}
    for spec in network.tensors(precision):
        if spec.role is Role.ACTIVATION_LOG_STEP and spec.name in top:
            fewer = network.activation_bits(spec.owner, TOP) - network.activation_bits(spec.owner, precision)
            steps[spec.name] = top[spec.name] + np.float32(fewer * log(STEP_PER_BIT))
    return steps


def roughly_quantized(model: GlobalModel, rung: Precision, **metadata: str) -> bytes:
    network = network_of(rung, model.network)
    precision = precision_of(rung)
    tensors = model.tensors(TOP)
    if precision != TOP:
        floats = {spec.name: tensors[spec.name] for spec in network.tensors(FP32)}
        few = {name: values[:, :FITTED_INPUTS] if values.ndim > 1 else values for name, values in floats.items()}
        tensors |= derive_profile(network, precision, few, floats)
        tensors |= _activation_steps(network, precision, model.tensors(TOP))
    onnx = to_onnx(network, precision, {spec.name: tensors[spec.name] for spec in network.tensors(precision)})
    return attach_metadata(onnx, {"architecture": network.spec, "precision": str(precision), **metadata})
