"""Convert an exported file to a PyTorch module."""

from typing import TYPE_CHECKING

from bitfleet.common.entry import lacking
from bitfleet.errors import Error, as_error
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.rungs import network_title

if TYPE_CHECKING:
    from bitfleet.edge.training.reference.module import TorchClassifier as UnfoldedClassifier
    from bitfleet.torch_module import TorchClassifier


def torch_module(onnx: bytes, network: Architecture, *, folded: bool = True) -> "TorchClassifier | UnfoldedClassifier":
    if network.is_frozen:
        raise Error(f"{network_title(network)} has no PyTorch module: expected ResNet18 or MobileNetV2")
    try:
        from bitfleet.edge.training.reference.module import TorchClassifier as UnfoldedClassifier  # noqa: PLC0415
        from bitfleet.export.read_back import read_back  # noqa: PLC0415 (the extra `edge` has no ONNX)
        from bitfleet.export.usage import read_class_names  # noqa: PLC0415
        from bitfleet.torch_module import TorchClassifier  # noqa: PLC0415 (PyTorch is optional)
    except ModuleNotFoundError as error:
        raise Error(lacking(error, "to_torch", "export") or str(error)) from error
    with as_error():
        exported = read_back(onnx)
        names = read_class_names(exported.facts) or tuple(map(str, range(network.classes)))
    weights = exported.weights
    unused = ("",) * (network.classes - len(names))
    module_type = TorchClassifier if folded else UnfoldedClassifier
    return module_type(weights.architecture, weights.precision, weights.tensors, names + unused).eval()
