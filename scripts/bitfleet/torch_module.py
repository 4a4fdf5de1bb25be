"""An exported network as a `torch.nn.Module` of ordinary layers, for users' own programs.

Shapes: N pictures, C channels, H rows, W columns; O outputs of a layer, X the remaining axes of its weight.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, Self

import numpy as np
import torch
from PIL import Image
from torch import Tensor, fx, nn

from bitfleet.datasets.picture_file import read_image
from bitfleet.edge.training.reference.float32 import reject_half, without_autocast
from bitfleet.export import arithmetic
from bitfleet.export.graph import FoldedFloat, FoldedInteger, Graph, float_numbers, integer_numbers
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import INPUT_STEP, Architecture, Kind, Layer, Tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks.spec import LAYOUT
from bitfleet.torch_blocks import Row, add_at, group_rows, run_rows
from bitfleet.torch_layers import Add, Quantize, QuantizeSums, RootsAndLayout, ShiftedPReLU, tensor_of

FoldedGraph = Graph[FoldedFloat] | Graph[FoldedInteger]
_ZERO: Final = "zero"
_Row: Final = Row
"""The name in pickles of release 95ba9fc4."""


class TorchClassifier(nn.Module):
    """Computes an exported file's logits in float32, and rounds activations as the file does.

    Normalization is folded into the weights, which start on the file's levels. Gradients pass straight through the
    rounding. Every stage, block and layer is a module that is called, and can be replaced.
    A quantized module rejects half precision, and ignores autocast.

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
        self.register_buffer(_ZERO, tensor_of(network.zero))
        graph = (float_numbers if precision.is_float else integer_numbers)(network, precision, tensors)
        rows = list[Row]()
        for layer in graph.architecture.layers:
            modules = dict(_modules_of(graph, layer))
            for name, module in modules.items():
                add_at(self, name, module)
            rows.append(Row(layer.name, layer.inputs, tuple(modules)))
        self._rows = _with_layout_early(group_rows(self, rows))
        self.register_load_state_dict_pre_hook(_fold_earlier_state)  # type: ignore[no-untyped-call]

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Pickles of release 95ba9fc4 have placeholders instead of blocks."""
        super().__setstate__(state)  # type: ignore[no-untyped-call]
        self._rows = group_rows(self, self._rows)

    def __prepare_scriptable__(self) -> nn.Module:
        """`torch.jit.script` cannot look modules up by name, so it compiles the traced graph.

        Scripting a parent leaves that graph in this module's place, so it gets the same attributes and saved state.
        """
        traced = fx.symbolic_trace(self)
        for key in traced.state_dict().keys() - self.state_dict().keys():
            owner, _, name = key.rpartition(".")
            traced.get_submodule(owner).register_buffer(name, traced.get_buffer(key), persistent=False)
        vars(traced).update(classes=self.classes, input_shape=self.input_shape, preprocess=self.preprocess)
        return traced

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Self:
        """Every cast passes through here. Reject half precision before it has rounded any weight."""
        if any(isinstance(module, Quantize) for module in self.modules()):
            reject_half(fn(self.zero).dtype)
        super()._apply(fn, recurse)  # type: ignore[no-untyped-call]
        return self

    def preprocess(self, image: Image.Image) -> Tensor:
        """Crop and resize a picture as bitfleet does, to uint8[C, H, W]."""
        return torch.tensor(read_image(image, networks.parse(self._spec).input_shape))

    def forward(self, pictures_NCHW: Tensor) -> Tensor:
        """Return the logits of pictures whose values are 0 to 255, of any type."""
        is_tracing = isinstance(pictures_NCHW, fx.Proxy) or torch.jit.is_tracing()  # type: ignore[no-untyped-call, attr-defined]
        if not is_tracing and tuple(pictures_NCHW.shape[1:]) != self.input_shape:
            expected = ", ".join(map(str, self.input_shape))
            raise ValueError(f"pictures of shape {list(pictures_NCHW.shape)}: expected [N, {expected}]")
        x = (pictures_NCHW.type_as(self.zero) - self.zero) * INPUT_STEP
        if self._precision.is_float:
            return run_rows(self, self._rows, x)
        with without_autocast(self.zero.device):
            return run_rows(self, self._rows, x)


def _with_layout_early(rows: Sequence[Row]) -> list[Row]:
    """Run the side branch as soon as its input exists. Grad-CAM tools choose the feature map that is computed last."""
    places: dict[str, float] = {row.name: place for place, row in enumerate(rows)}
    for row in rows:
        if row.name == LAYOUT and row.inputs[0] in places:
            places[LAYOUT] = places[row.inputs[0]] + 0.5
    return sorted(rows, key=lambda row: places[row.name])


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
