"""An exported network as a `torch.nn.Module` of ordinary layers, for users' own programs.

Shapes: N pictures, C channels, H rows, W columns, P pixels, G cells of the grid; O outputs of a layer, X the remaining
axes of its weight.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby, pairwise
from typing import Any, Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import torch
from PIL import Image
from torch import Tensor, fx, nn

from bitfleet.datasets.picture_file import read_image
from bitfleet.edge.training.hyperparameters import ROOT_EPSILON
from bitfleet.edge.training.reference.float32 import reject_half, without_autocast
from bitfleet.export import arithmetic
from bitfleet.export.arithmetic import Coding
from bitfleet.export.graph import FoldedFloat, FoldedInteger, Graph, Prelu, float_numbers, integer_numbers
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import INPUT_STEP, Architecture, Kind, Layer, Shape, Tensors
from bitfleet.protocol.model.feature_layers import cell_weights
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks.spec import LAYOUT

# --- The layers that PyTorch lacks ---
# They consist of its ordinary operators, so exporters can follow them.


def _tensor_of(values: npt.ArrayLike) -> Tensor:
    """Copy values to a contiguous float32 tensor."""
    return torch.from_numpy(np.array(values, np.float32, order="C"))


def _rounded(x: Tensor) -> Tensor:
    """Round half to even. The gradient passes straight through."""
    return x + (x.round() - x).detach()


class Quantize(nn.Module):
    """Rounds activations to the multiples of a step that the file can store."""

    step: Tensor

    def __init__(self, coding: Coding) -> None:
        super().__init__()
        self.register_buffer("step", _tensor_of(coding.step))
        self.low = float(coding.low - coding.zero)
        self.high = float(coding.high - coding.zero)

    def forward(self, x: Tensor) -> Tensor:
        reject_half(self.step.dtype)
        return _rounded(self._in_steps(x).clamp(self.low, self.high)) * self.step

    def _in_steps(self, x: Tensor) -> Tensor:
        return x / self.step

    def extra_repr(self) -> str:
        return f"{self.low:.0f} to {self.high:.0f}"


class QuantizeSums(Quantize):
    """First recovers the file's integer sums, which are multiples of `unit`, and scales them as the file does.

    Otherwise a sum of floats now and then lands on the next level. Later layers spread that, until it changes the class
    of about one picture in a hundred.
    """

    unit: Tensor
    multiplier: Tensor

    def __init__(self, coding: Coding, unit: npt.ArrayLike, multiplier: npt.ArrayLike) -> None:
        super().__init__(coding)
        self.register_buffer("unit", _tensor_of(unit))
        self.register_buffer("multiplier", _tensor_of(multiplier))

    def _in_steps(self, x: Tensor) -> Tensor:
        return _rounded(x / self.unit) * self.multiplier


class Add(nn.Module):
    """The sum at the end of a residual block."""

    def forward(self, branch: Tensor, shortcut: Tensor) -> Tensor:
        return branch + shortcut


class ShiftedPReLU(nn.PReLU):
    """A PReLU with a learned shift of each channel before and after it."""

    def __init__(self, prelu: Prelu) -> None:
        super().__init__(len(prelu.slope_C))
        self.weight = nn.Parameter(_tensor_of(prelu.slope_C))
        self.shift_in = nn.Parameter(_tensor_of(prelu.shift_in_C))
        self.shift_out = nn.Parameter(_tensor_of(prelu.shift_out_C))

    def forward(self, input: Tensor) -> Tensor:  # noqa: A002 (PyTorch's name)
        return super().forward(input - self.shift_in.view(-1, 1, 1)) + self.shift_out.view(-1, 1, 1)


class RootsAndLayout(nn.Module):
    """The pooling of a `FEATURES` layer. ONNX has no adaptive pooling, so a matrix averages the grid's cells."""

    cells_PG: Tensor

    def __init__(self, layout_shape: Shape) -> None:
        super().__init__()
        self.mean = nn.AdaptiveAvgPool2d(1)
        self.register_buffer("cells_PG", _tensor_of(cell_weights(layout_shape)), persistent=False)

    def forward(self, last_NCHW: Tensor, layout_NCHW: Tensor) -> Tensor:
        means_NC = self.mean(last_NCHW).flatten(1)
        smooth_NC = (means_NC + ROOT_EPSILON).sqrt()  # its gradient is finite at 0
        roots_NC = smooth_NC + (means_NC.sqrt() - smooth_NC).detach()
        grid_NCG = layout_NCHW.flatten(2) @ self.cells_PG
        return torch.cat([roots_NC, grid_NCG.flatten(1)], dim=1)


# --- Blocks and stages that are called, as torchvision's are ---
# The dots in a row's name give the groups: `layer4.0.conv1` is in block 0 of the stage `layer4`.


class Row(NamedTuple):
    """A row of the layer table, or a group of rows with the name of its last one.

    Attributes:
        name: the name by which later rows read the output.
        inputs: the names of the outputs that it reads.
        modules: the modules that compute it in turn.
        stages: the output of each stage, if the row is a `Stages`.
    """

    name: str
    inputs: tuple[str, ...]
    modules: tuple[str, ...]
    stages: tuple[str, ...] = ()


class Block(nn.Module):
    """Layers with a shortcut around them."""

    def __init__(self, rows: Sequence[Row]) -> None:
        super().__init__()
        self._rows = list(rows)

    def forward(self, x: Tensor) -> Tensor:
        return _run_rows(self, self._rows, x)


class Stages(nn.Sequential):
    """A sequence that can also collect each stage's output, for a side branch that starts in its middle."""

    def forward(self, input: Tensor, stage_outputs: list[Tensor] | None = None) -> Tensor:  # noqa: A002 (PyTorch's name)
        x = input
        for stage in self:
            x = stage(x)
            if stage_outputs is not None:
                stage_outputs.append(x)
        return x


def _run_rows(parent: nn.Module, rows: Sequence[Row], x: Tensor) -> Tensor:
    """Call the children of `parent`. They are looked up by name, so any of them can be replaced."""
    outputs = {rows[0].inputs[0]: x}
    for row in rows:
        values = [outputs[name] for name in row.inputs]
        for name in row.modules:
            module = getattr(parent, name)  # PyTorch 2.6 cannot export `get_submodule`
            if row.stages:
                stage_outputs: list[Tensor] = []
                values = [module(*values, stage_outputs=stage_outputs)]
                outputs.update(zip(row.stages, stage_outputs, strict=False))
            else:
                values = [module(*values)]
        outputs[row.name] = values[0]
    return outputs[rows[-1].name]


def _add_at(root: nn.Module, path: str, module: nn.Module) -> None:
    """Add a module under a dotted name. Missing parents are placeholders, which `_group_rows` replaces."""
    *parents, name = path.split(".")
    parent = root
    for part in parents:
        if not hasattr(parent, part):
            parent.add_module(part, nn.Module())
        parent = parent.get_submodule(part)
    parent.add_module(name, module)


def _group_rows(parent: nn.Module, rows: Sequence[Row]) -> list[Row]:
    """Replace the placeholders in `parent` by blocks and stages. Return rows that call only its children."""
    grouped = list[Row]()
    for child, group in groupby(rows, _group_of):
        members = list(group)
        if child is None:
            grouped += members
        else:
            read_outside = {name for row in rows if row not in members for name in row.inputs}
            grouped.append(_replace_placeholder(parent, child, members, read_outside))
    return grouped


def _group_of(row: Row) -> str | None:
    group, dot, _ = row.modules[0].partition(".")
    return group if dot else None


def _replace_placeholder(parent: nn.Module, child: str, members: Sequence[Row], read_outside: set[str]) -> Row:
    placeholder = parent.get_submodule(child)
    relative = [row._replace(modules=tuple(name.partition(".")[2] for name in row.modules)) for row in members]
    rows = _group_rows(placeholder, relative)
    names = tuple(row.name for row in rows)
    has_side_branch = not read_outside.isdisjoint(names[:-1])
    module: nn.Module
    if has_side_branch:
        module = Stages()
    elif _is_sequence(placeholder, rows):
        module = nn.Sequential()
    else:
        module = Block(rows)
    vars(module).update(vars(placeholder))  # its children, hooks and mode
    parent.add_module(child, module)
    return Row(names[-1], rows[0].inputs, (child,), names if has_side_branch else ())


def _is_sequence(parent: nn.Module, rows: Sequence[Row]) -> bool:
    called = [name for row in rows for name in row.modules]
    children = [name for name, _ in parent.named_children()]
    return called == children and all(row.inputs == (previous.name,) for previous, row in pairwise(rows))


# --- The classifier ---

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
        self.register_buffer(_ZERO, _tensor_of(network.zero))
        graph = (float_numbers if precision.is_float else integer_numbers)(network, precision, tensors)
        rows = list[Row]()
        for layer in graph.architecture.layers:
            modules = dict(_modules_of(graph, layer))
            for name, module in modules.items():
                _add_at(self, name, module)
            rows.append(Row(layer.name, layer.inputs, tuple(modules)))
        self._rows = _with_layout_early(_group_rows(self, rows))
        self.register_load_state_dict_pre_hook(_fold_earlier_state)  # type: ignore[no-untyped-call]

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Pickles of release 95ba9fc4 have placeholders instead of blocks."""
        super().__setstate__(state)  # type: ignore[no-untyped-call]
        self._rows = _group_rows(self, self._rows)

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
            return _run_rows(self, self._rows, x)
        with without_autocast(self.zero.device):
            return _run_rows(self, self._rows, x)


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
        weight_OX = _tensor_of(node.weight_OX)
        bias_O = _tensor_of(node.bias_O)
    else:
        weight_OX = _tensor_of((node.codes_OX.T * node.scale_O).T)
        bias_O = _tensor_of(node.bias_O * node.scale_O.astype(np.float64) * graph.coding_in(layer).step)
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
