"""Export many classifiers on one backbone, which is built and compared with the reference only once.

A later file is an earlier one with three other constants, and has the same bytes as a full export. ONNX Runtime still
runs each file, and must match the reference's classifier on the features that the reference has computed before.
A few pictures are enough for that. The accuracy on any number of others comes from their features alone.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import islice
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
from onnx import numpy_helper

from bitfleet.export import ort
from bitfleet.export.arithmetic import UInt8
from bitfleet.export.batch import ExportJob
from bitfleet.export.check import (
    BATCH,
    Checked,
    Export,
    Report,
    compare,
    feature_coding,
    first_difference,
    spare_outputs,
    with_metadata,
)
from bitfleet.export.errors import CheckFailed
from bitfleet.export.graph import After, Bias, FoldedInteger, Graph, fold_integer, integer_numbers, quantize_weights
from bitfleet.export.passes.integer_arithmetic import integer_model
from bitfleet.export.pictures import resized
from bitfleet.export.reference import IntegerNetwork
from bitfleet.export.writer import LOGITS, parse, serialize
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.precision import Float32, Precision
from bitfleet.protocol.operators import onnx_file

FEATURES_BATCH: Final = 8
"""Larger batches are no faster on one core, and need more memory."""


class LabelledFeatures(NamedTuple):
    """The classifier's inputs for some pictures, and their classes."""

    features_NI: UInt8
    labels_N: npt.NDArray[np.int64]


@dataclass(frozen=True)
class CheckedBackbone:
    """What a full export has found. It holds no weights.

    Attributes:
        digest: that of the newest file, whose first `graph_bytes` are the model without its metadata.
        graph: the codings of its layers.
        features: the reference's features of each picture that was checked, by the picture's digest.
    """

    digest: str
    graph_bytes: int
    graph: Graph[FoldedInteger]
    features: Mapping[bytes, UInt8]

    def knows_pictures(self, job: ExportJob) -> bool:
        return all(key in self.features for key in _picture_keys(job.pictures_NCHW))

    def features_of(self, job: ExportJob) -> UInt8:
        """Return the features [N, I] of a job's pictures, which it must know."""
        return np.stack([self.features[key] for key in _picture_keys(job.pictures_NCHW)])


class _FeatureReference(IntegerNetwork):
    """A reference that keeps the features of each picture."""

    def __init__(self, graph: Graph[FoldedInteger]) -> None:
        super().__init__(graph)
        self.features = dict[bytes, UInt8]()

    def activations(self, pictures_NCHW: UInt8) -> dict[str, npt.NDArray[Any]]:
        values = super().activations(pictures_NCHW)
        (name,) = self.architecture.layers[-1].inputs
        self.features.update(zip(_picture_keys(pictures_NCHW), values[name], strict=True))
        return values


def _picture_keys(pictures_NCHW: UInt8) -> list[bytes]:
    return [sha256(picture_CHW.tobytes()).digest() for picture_CHW in pictures_NCHW]


def can_replace_classifier(job: ExportJob) -> bool:
    """Whether the classifier is stored as plain bytes. Floats and packed weights have other constants."""
    return not job.precision.is_float and job.precision.bits_of(pinned=job.architecture.layers[-1].pinned) == 8


def export_backbone(job: ExportJob, features_NI: UInt8 | None = None) -> tuple[Export, CheckedBackbone]:
    """Like `ExportJob.make`, for a job that meets `can_replace_classifier`.

    `features_NI` are those that an earlier export of this backbone has found for the job's pictures. The file is then
    compared with them, and the reference runs only the classifier.
    """
    graph = integer_numbers(job.architecture, job.precision, job.tensors)
    bare = integer_model(graph)
    reference = _FeatureReference(graph)
    if features_NI is None:
        report = compare(bare, reference, job.pictures_NCHW)
        features_NI = report.features_NI
    else:
        report = _run_and_compare(job, bare, reference.classify(features_NI))
    export = _finish(job, bare, reference, report)
    if features_NI is not None:
        reference.features = dict(zip(_picture_keys(job.pictures_NCHW), features_NI, strict=True))
    return export, CheckedBackbone(export.digest, len(bare), replace(graph, nodes={}, frozen={}), reference.features)


def compute_features(file: bytes, pictures: Iterable[UInt8]) -> Iterator[UInt8]:
    """Yield the features that an exported file computes, in batches. Pictures are resized. Raises ExportError."""
    facts = onnx_file.metadata(file)
    precision = Precision.parse(facts["bitfleet.precision"])
    network = networks.parse(facts["bitfleet.architecture"]).at(precision)
    (name,) = network.layers[-1].inputs
    session = ort.session(onnx_file.with_activations(file, name, precision))
    remaining = iter(pictures)
    while batch := list(islice(remaining, FEATURES_BATCH)):
        pictures_BCHW = resized(np.stack(batch), network.input_shape)
        yield ort.run(session, pictures_BCHW, [name])[0].reshape(len(batch), -1)


def replace_classifier(
    backbone: CheckedBackbone, file: bytes, job: ExportJob, tested: LabelledFeatures | None = None
) -> tuple[Export, CheckedBackbone]:
    """Export a job from its backbone's `file`. Only the classifier's tensors are read. Raises ExportError.

    With `tested`, the accuracy is measured on these features, and the job's pictures only check the file.
    """
    graph = _classifier_graph(backbone, job)
    constants = _classifier_constants(graph)
    model = parse(file[: backbone.graph_bytes])
    for constant in model.graph.initializer:
        if constant.name in constants:
            constant.CopyFrom(numpy_helper.from_array(constants[constant.name], constant.name))
    model.graph.output[0].type.tensor_type.shape.dim[1].dim_value = job.architecture.classes
    bare = serialize(model)
    reference = IntegerNetwork(graph)
    report = _run_and_compare(job, bare, reference.classify(backbone.features_of(job)))
    if tested is not None:
        logits_NL = reference.classify(tested.features_NI)
        report = replace(report, predictions_N=logits_NL.argmax(axis=1), logits_NL=logits_NL)
        report = replace(report, features_NI=tested.features_NI)
        job = replace(job, labels_N=tested.labels_N)
    export = _finish(job, bare, reference, report)
    return export, replace(backbone, digest=export.digest, graph_bytes=len(bare))


def _classifier_graph(backbone: CheckedBackbone, job: ExportJob) -> Graph[FoldedInteger]:
    rows = job.architecture.at(job.precision)
    name = rows.layers[-1].name
    nodes: dict[str, After] = {name: Bias(job.tensors[f"{name}.{Role.BIAS}"])}
    graph = Graph(rows, job.precision, nodes, backbone.graph.codings, {}, {})
    return fold_integer(quantize_weights(graph, job.tensors))


def _classifier_constants(graph: Graph[FoldedInteger]) -> dict[str, npt.NDArray[Any]]:
    """Return the constants as `export.passes.integer_arithmetic` writes them."""
    layer = graph.architecture.layers[-1]
    node = graph.nodes[layer.name]
    return {
        f"{layer.name}.weight": np.ascontiguousarray(node.codes_OX.T),
        f"{layer.name}.bias": node.bias_O,
        f"{layer.name}.logit_scale": (graph.coding_in(layer).step * node.scale_O).astype(np.float32),
    }


def _run_and_compare(job: ExportJob, model: bytes, expected_NL: Float32) -> Report:
    session = ort.session(model)
    batches = (job.pictures_NCHW[start : start + BATCH] for start in range(0, len(expected_NL), BATCH))
    logits_NL = np.concatenate([ort.run(session, batch, [LOGITS])[0] for batch in batches])
    picture = first_difference(logits_NL, expected_NL, exact=True)
    if picture is not None:
        raise CheckFailed(f"{job.precision} model with a new classifier, picture {picture}: logits differ")
    return Report(
        len(logits_NL),
        bit_equal=not job.architecture.is_frozen,
        largest_difference=0.0,
        predictions_N=logits_NL.argmax(axis=1),
        logits_NL=logits_NL,
    )


def _finish(job: ExportJob, bare: bytes, reference: IntegerNetwork, report: Report) -> Export:
    spare = spare_outputs(job.architecture, job.tensors)
    checked = Checked(bare, job.architecture, job.precision, feature_coding(reference), spare, report)
    return with_metadata(checked, job.labels_N, job.metadata, job.class_names)
