"""An exported network as a `torch.nn.Module` of ordinary layers, for users' own programs.

Shapes: N pictures, C channels, H rows, W columns; O outputs of a layer, X the remaining axes of its weight.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn

from bitfleet._torch_layers import Add, Quantize, QuantizeSums, RootsAndLayout, ShiftedPReLU, tensor_of
from edge.data.picture_file import read_image
from export import arithmetic
from export.graph import FoldedFloat, FoldedInteger, Graph, float_numbers, integer_numbers
from protocol import networks
from protocol.model.architecture import INPUT, INPUT_STEP, Architecture, Kind, Layer, Tensors
from protocol.model.precision import Precision

FoldedGraph = Graph[FoldedFloat] | Graph[FoldedInteger]
_ZERO: Final = "zero"


class _Row(NamedTuple):
    """A row of the layer table, with the names of the modules that compute it in turn."""

    name: str
    inputs: tuple[str, ...]
    modules: tuple[str, ...]


class TorchClassifier(nn.Module):
    """Computes an exported file's logits in float32, and rounds activations as the file does.

    Normalization is folded into the weights, which start on the file's levels. Gradients pass straight through the
    rounding. Modules are looked up by name at each call, so any of them can be replaced.

    Attributes:
        classes: the name of each logit; empty if no class has that output.
        input_shape: channels, height and width of a picture.
        classifier: the last layer, an `nn.Linear`.
    """

    zero: Tensor

    def __init__(self, network: Architecture, precision: Precision, tensors: Tensors, classes: Sequence[str]) -> None:
        super().__init__()
        self.classes = tuple(classes)
        self.input_shape = tuple(network.input_shape)
        self._spec = network.spec
        self._precision = precision
        self._rows = list[_Row]()
        self.register_buffer(_ZERO, tensor_of(network.zero))
        graph = (float_numbers if precision.is_float else integer_numbers)(network, precision, tensors)
        for layer in graph.architecture.layers:
            modules = dict(_modules_of(graph, layer))
            for name, module in modules.items():
                self._add_at(name, module)
            self._rows.append(_Row(layer.name, layer.inputs, tuple(modules)))
        self.register_load_state_dict_pre_hook(_fold_earlier_state)  # type: ignore[no-untyped-call]

    def _add_at(self, name: str, module: nn.Module) -> None:
        *path, last = name.split(".")
        parent: nn.Module = self
        for part in path:
            if not hasattr(parent, part):
                parent.add_module(part, nn.Module())
            parent = parent.get_submodule(part)
        parent.add_module(last, module)

    def preprocess(self, image: Image.Image) -> Tensor:
        """Crop and resize a picture as bitfleet does, to uint8[C, H, W]."""
        return torch.tensor(read_image(image, networks.parse(self._spec).input_shape))

    def forward(self, pictures_NCHW: Tensor) -> Tensor:
        """Return the logits of pictures whose values are 0 to 255, of any type."""
        is_tracing = torch.jit.is_tracing()  # type: ignore[no-untyped-call, attr-defined]
        if not is_tracing and tuple(pictures_NCHW.shape[1:]) != self.input_shape:
            expected = ", ".join(map(str, self.input_shape))
            raise ValueError(f"pictures of shape {list(pictures_NCHW.shape)}: expected [N, {expected}]")
        outputs = {INPUT: (pictures_NCHW.to(self.zero.dtype) - self.zero) * INPUT_STEP}
        last_readers = {name: row.name for row in self._rows for name in row.inputs}
        for row in self._rows:
            values = [outputs.pop(name) if last_readers[name] == row.name else outputs[name] for name in row.inputs]
            for name in row.modules:
                values = [self.get_submodule(name)(*values)]
            (outputs[row.name],) = values
        return outputs[self._rows[-1].name]


def _modules_of(graph: FoldedGraph, layer: Layer) -> Iterator[tuple[str, nn.Module]]:
    """Yield the modules that compute a row, with their names."""
    if layer.kind is Kind.LINEAR and len(layer.in_shape) > 1:
        yield f"{layer.name}_flatten", nn.Flatten()
    if layer.kind is not Kind.RECODE:
        yield layer.name, _operation(graph, layer)
    if layer.kind is Kind.AVGPOOL:
        yield f"{layer.name}_flatten", nn.Flatten()
    if layer.relu and layer.kind is not Kind.RECODE:
        yield f"{layer.name}_relu", nn.ReLU6() if layer.relu6 else nn.ReLU()
    if layer.name in graph.codings and layer.kind is not Kind.MAXPOOL:
        yield f"{layer.name}_quantize", _quantizer(graph, layer)


def _operation(graph: FoldedGraph, layer: Layer) -> nn.Module:
    match layer.kind:
        case Kind.PRELU:
            return ShiftedPReLU(graph.prelus[layer.name])
        case Kind.MAXPOOL:
            return nn.MaxPool2d(layer.kernel, layer.stride, layer.padding)
        case Kind.ADD:
            return Add()
        case Kind.AVGPOOL:
            return nn.AdaptiveAvgPool2d(1)
        case Kind.FEATURES:
            return RootsAndLayout(graph.architecture.by_name[layer.inputs[1]].out_shape)
        case _:
            return _with_weights(graph, layer)


def _with_weights(graph: FoldedGraph, layer: Layer) -> nn.Conv2d | nn.Linear:
    """The layer is made on the device `meta`, which draws no random weights."""
    node = graph.nodes[layer.name]
    if isinstance(node, FoldedFloat):
        weight_OX = tensor_of(node.weight_OX)
        bias_O = tensor_of(node.bias_O)
    else:
        weight_OX = tensor_of((node.codes_OX.T * node.scale_O).T)
        bias_O = tensor_of(node.bias_O * node.scale_O.astype(np.float64) * graph.coding_in(layer).step)
    module: nn.Conv2d | nn.Linear
    if layer.kind is Kind.LINEAR:
        module = nn.Linear(weight_OX.shape[1], len(weight_OX), device="meta")
    else:
        sizes = (layer.in_shape[0], layer.out_shape[0], layer.kernel, layer.stride, layer.padding)
        module = nn.Conv2d(*sizes, groups=layer.groups, device="meta")
    module.weight = nn.Parameter(weight_OX)
    module.bias = nn.Parameter(bias_O)
    return module


def _quantizer(graph: FoldedGraph, layer: Layer) -> Quantize:
    coding = graph.codings[layer.name]
    input_step = graph.coding_in(layer).step
    node = graph.nodes.get(layer.name)
    if isinstance(node, FoldedInteger):
        scale_O = node.scale_O.reshape(-1, 1, 1) if layer.kind is Kind.CONV else node.scale_O
        return QuantizeSums(coding, input_step * scale_O, arithmetic.multiplier(input_step, scale_O, coding.step))
    if layer.kind is Kind.AVGPOOL:
        pixels = arithmetic.pixels(layer)
        return QuantizeSums(coding, input_step / pixels, arithmetic.pool_multiplier(input_step, pixels, coding.step))
    return Quantize(coding)


def _fold_earlier_state(module: TorchClassifier, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    """Convert the `state_dict` of an earlier release, which had the layer table's tensors."""
    network = networks.parse(module._spec)  # noqa: SLF001
    precision = module._precision  # noqa: SLF001
    names = [spec.name for spec in network.tensors(precision)]
    if prefix + _ZERO not in state and all(prefix + name in state for name in names):
        tensors = {name: state.pop(prefix + name).float().numpy(force=True) for name in names}
        state.update(TorchClassifier(network, precision, tensors, module.classes).state_dict(prefix=prefix))
