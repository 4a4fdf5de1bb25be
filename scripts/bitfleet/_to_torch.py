"""Convert an exported file to a PyTorch module."""

from typing import TYPE_CHECKING

from bitfleet.errors import Error, as_error, hiding_file
from protocol.cli.entry import lacking
from protocol.model._rung_names import network_title
from protocol.model.architecture import Architecture

if TYPE_CHECKING:
    from bitfleet._torch_module import TorchClassifier
    from edge.training.reference._module import TorchClassifier as UnfoldedClassifier


def torch_module(onnx: bytes, network: Architecture, *, folded: bool = True) -> "TorchClassifier | UnfoldedClassifier":
    if network.is_frozen:
        raise Error(f"{network_title(network)} has no PyTorch module: expected ResNet18 or MobileNetV2")
    if problem := hiding_file("export"):
        raise Error(problem)
    try:
        from bitfleet._torch_module import TorchClassifier  # noqa: PLC0415 (PyTorch is optional)
        from edge.training.reference._module import TorchClassifier as UnfoldedClassifier  # noqa: PLC0415
        from export._read_back import read_back  # noqa: PLC0415 (a user's export.py may hide the package)
        from export.usage import read_class_names  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise Error(lacking(error, "to_torch", "export") or str(error)) from error
    with as_error():
        exported = read_back(onnx)
        names = read_class_names(exported.facts) or tuple(map(str, range(network.classes)))
    weights = exported.weights
    unused = ("",) * (network.classes - len(names))
    module_type = TorchClassifier if folded else UnfoldedClassifier
    return module_type(weights.architecture, weights.precision, weights.tensors, names + unused).eval()
