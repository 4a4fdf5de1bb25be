"""Evaluates a global model at one precision, on held-out pictures.

If the exporter supports the precision, ONNX Runtime runs the exported integer file, as on a device. The trainer's
network evaluates everything else: float activations, 16-bit weights, and `fbq`, which uses different codes.
"""

from collections.abc import Iterator
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.datasets.dataset import Pictures
from bitfleet.export import ort
from bitfleet.export.arithmetic import require_supported
from bitfleet.export.check import export_model
from bitfleet.export.compare import BATCH, logits
from bitfleet.export.errors import ExportError
from bitfleet.export.passes import to_onnx
from bitfleet.export.pictures import synthetic
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Float32, Precision
from bitfleet.simulation.partition import gather
from bitfleet.simulation.setup import Setup, SimulationError

INTEGER: Final = "integer"
FLOAT: Final = "float"
PICTURES_PER_TASK: Final = 2500
"""Test pictures per task: a quarter of the usual test set, so that several workers can evaluate one precision."""

Marks = npt.NDArray[np.bool_]
"""Whether each test picture was classified correctly."""


def arithmetic_of(method: Method, precision: Precision) -> str:
    """Return `integer` if an exported integer file is evaluated, otherwise `float`."""
    return INTEGER if _is_exported(method, precision) and not precision.is_float else FLOAT


def test_slices(pictures: int) -> list[slice]:
    """Split the test pictures into parts that do not depend on the number of workers."""
    return [slice(start, min(start + PICTURES_PER_TASK, pictures)) for start in range(0, pictures, PICTURES_PER_TASK)]


def correct_answers(setup: Setup, file: bytes, precision: Precision, test_slice: slice, processor: str) -> Marks:
    """Return which test pictures in `test_slice` the model classifies correctly.

    `file` is a `GlobalModel` file with a calibrated profile for `precision`. `processor` is the PyTorch device to use
    if the precision cannot be exported.
    """
    network = GlobalModel.from_bytes(file)
    test = gather(setup).test
    pictures_NCHW = test.pictures_NCHW[test_slice]
    method = Method.parse(setup.method)
    if _is_exported(method, precision):
        logits_NL = logits(ort.session(to_onnx(network.network, precision, network.tensors(precision))), pictures_NCHW)
    else:
        logits_NL = _of_trainer(network, precision, method, pictures_NCHW, processor)
    labels_N = test.labels_N[test_slice]
    classifier = LinearClassifier((*test.class_names, *map(str, range(len(test.class_names), logits_NL.shape[1]))))
    return np.equal(classifier.decide(logits_NL, None, labels_N).answers_N, labels_N)


def count_correct(setup: Setup, file: bytes, precision: Precision, test_slice: slice, processor: str) -> int:
    return int(correct_answers(setup, file, precision, test_slice, processor).sum())


def model_file(model: GlobalModel, method: str, classes: tuple[str, ...], name: str) -> bytes:
    """Export a final model at one of the precisions that it was evaluated at."""
    precision = Precision.parse(name)
    if not _is_exported(Method.parse(method), precision):
        raise SimulationError(f"there is no ONNX file of {name} with the method {method}: only PyTorch runs it")
    network = model.network
    tensors = model.tensors(precision)
    unused = [f"unused output {at}" for at in range(len(classes), network.classes)]
    names = (*classes, *unused) if classes else None
    return export_model(
        network, precision, tensors, pictures_NCHW=synthetic(network).pictures_NCHW, metadata={}, class_names=names
    ).model


def _is_exported(method: Method, precision: Precision) -> bool:
    try:
        require_supported(precision)
    except ExportError:
        return False
    return method.base != "fbq"


def _of_trainer(
    model: GlobalModel, precision: Precision, method: Method, pictures_NCHW: Pictures, processor: str
) -> Float32:
    import torch  # noqa: PLC0415 (takes seconds to load)

    from bitfleet.edge.training.reference import methods, trainer  # noqa: PLC0415
    from bitfleet.edge.training.reference.network import Model  # noqa: PLC0415

    trainer.use_threads(1)
    trained = Model(model.network, (precision,), model.tensors(precision), processor)
    evaluated = methods.method_for(method, trained, seed=0)  # only training uses the seed
    moved = (torch.from_numpy(batch).to(processor) for batch in batches(pictures_NCHW))
    with torch.no_grad():
        return torch.cat([evaluated.logits(trained.own, batch) for batch in moved]).cpu().numpy()


def batches(pictures_NCHW: Pictures) -> Iterator[Pictures]:
    return (pictures_NCHW[start : start + BATCH] for start in range(0, len(pictures_NCHW), BATCH))
