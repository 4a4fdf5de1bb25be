"""Runs a layer table as a differentiable function whose forward pass mirrors the integer network.

    convolution of fake-quantized weights → normalisation → quantizer of its scale group (which is the ReLU too)
    residual branches: the stream's shared step, signed;  add: the same step;  recode: its own narrower grid

Precisions with float activations have no activation quantizers. Convolutions use channels_last, the faster CPU layout.
"""

from collections.abc import Callable, Iterable, Mapping
from operator import call
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.autograd import Function
from torch.nn import functional

from bitfleet.edge.training.hyperparameters import ROOT_EPSILON
from bitfleet.edge.training.reference.quantizers import (
    nested_weight,
    quantize_activation,
    quantize_relu6,
    quantize_sign,
    quantize_weight,
    quantize_with_offset,
    standardized,
    step_of,
    unit_of,
)
from bitfleet.edge.training.task import check_step, tensor_for
from bitfleet.protocol.model.architecture import (
    INPUT,
    INPUT_STEP,
    LOG_STEPS,
    MOMENTS,
    NORM_EPSILON,
    Architecture,
    Kind,
    Layer,
    Norm,
    Role,
    Tensors,
    TensorSpec,
)
from bitfleet.protocol.model.feature_layers import GRID
from bitfleet.protocol.model.precision import Float32, Precision, max_code
from bitfleet.protocol.model.rungs import network_of, precision_of
from bitfleet.protocol.model.weights import require_nested

Normalise = Callable[[Layer, Tensor], Tensor]
"""Batch-normalises float32[N, C, H, W], like `Network.by_batch` or `Network.by_moments`. GroupNorm does not use it."""

Activate = Callable[[Layer, Tensor], Tensor]
"""Transforms a layer's output before it is stored. The default is `Network.activate`."""

Weigh = Callable[[Layer], Tensor]
"""Returns the float32 weight that a layer computes with. The default is `Network.weight`."""

Aside = Callable[[Callable[[Layer], Tensor], Layer], Tensor]
"""Calls a function that reads only a layer's tensors and no picture. A GPU can run it beside the earlier layers."""


class Network:
    """A network at one precision.

    Attributes:
        specs: `architecture.tensors(precision)`.
        values: the tensors of `specs` by name. All except the moments are trained.
    """

    def __init__(
        self,
        architecture: Architecture,
        precision: Precision,
        tensors: Mapping[str, Float32 | Tensor],
        aside: Aside = call,
    ) -> None:
        """Build a network. Arrays are copied, and PyTorch tensors are used directly.

        Raises:
            TrainerError: a tensor is missing or has the wrong shape.
            Unsupported: nested codes do not support this width.
        """
        if architecture.nested and precision.weight_bits < 32:
            require_nested(precision.weight_bits)
        self.architecture = architecture
        self.precision = precision
        self.specs = architecture.tensors(precision)
        self.values = {spec.name: trained(spec, tensors) for spec in self.specs}
        self._aside = aside
        self._rows = architecture.at(precision)
        self._last_uses = _last_uses(self._rows)

    def tensors(self) -> Tensors:
        """Copies of all tensors, float32 in the table's shapes."""
        return {name: np.array(value.detach().cpu().numpy(), order="C") for name, value in self.values.items()}

    def check_steps(self) -> None:
        """Check that every step and scale is valid.

        Raises:
            TrainerError: one is zero, infinite or NaN. The message gives the tensor and the value.
        """
        for spec in self.specs:
            if spec.role in LOG_STEPS:
                check_step(spec.name, self.values[spec.name].numpy(force=True))

    def __call__(
        self,
        pictures_NCHW: Tensor,
        normalise: Normalise | None = None,
        activate: Activate | None = None,
        weigh: Weigh | None = None,
    ) -> Tensor:
        """Logits float32[N, classes] of uint8 pictures, by default as the deployed network computes them."""
        normalise = normalise or self.by_moments
        activate = activate or self.activate
        weigh = weigh or self.weight
        outputs = {INPUT: _levels(pictures_NCHW, self.architecture.zero)}
        for layer in self._rows.layers:
            inputs = [outputs[name] for name in layer.inputs]
            outputs[layer.name] = self._apply(layer, inputs, normalise, activate, weigh)
            for name in self._last_uses[layer.name]:
                del outputs[name]
        return outputs[self._rows.layers[-1].name]

    def _apply(
        self, layer: Layer, inputs: list[Tensor], normalise: Normalise, activate: Activate, weigh: Weigh
    ) -> Tensor:
        x = inputs[0]
        match layer.kind:
            case Kind.CONV:
                x = _convolve(layer, self._padded(layer, x), self._aside(weigh, layer), self._bias(layer))
                x = self._normalised(layer, x, normalise) if layer.norm else x
            case Kind.PRELU:
                x = self._prelu(layer, x)
            case Kind.MAXPOOL:
                return functional.max_pool2d(x, layer.kernel, layer.stride, layer.padding)
            case Kind.ADD:
                x = x + inputs[1]
            case Kind.AVGPOOL:
                x = x.mean((2, 3))
            case Kind.FEATURES:
                grid = functional.adaptive_avg_pool2d(inputs[1], GRID).reshape(len(x), -1)
                x = torch.cat([_root(x.mean((2, 3))), grid], dim=1)
            case Kind.LINEAR:
                x = _Flat.apply(x) if x.dim() > 2 else x  # type: ignore[no-untyped-call]
                x = functional.linear(x, weigh(layer), self._bias(layer))
        return activate(layer, x) if layer.scale else x

    def weight(self, layer: Layer) -> Tensor:
        """A layer's fake-quantized weight: the codes of `protocol.model.weights.coded_weight` times their step."""
        bits = self.weight_bits(layer.name)
        latent = self.latent(layer)
        log_step_O, log_scale_O = self._weight_steps(layer)
        if self.architecture.nested and bits < 32:
            assert log_step_O is not None
            return nested_weight(latent, log_step_O, log_scale_O, bits)
        return quantize_weight(latent, log_step_O, bits)

    @torch.no_grad()
    def weight_range(self, layer: Layer) -> float:
        """Return how far the levels of a layer's typical output reach from 0."""
        bits = self.weight_bits(layer.name)
        if bits > 16:
            return float(self.latent(layer).abs().flatten(1).amax(1).quantile(0.5))
        unit_O = unit_of(self.latent(layer), *self._weight_steps(layer), bits)
        return float(unit_O.quantile(0.5)) * (max_code(bits) + 1)

    def latent(self, layer: Layer) -> Tensor:
        """Return a layer's weight before quantization, standardized if the architecture requires it."""
        weight = self.value(layer.name, Role.WEIGHT)
        return standardized(weight) if self.architecture.standardizes(layer) else weight

    def activate(self, layer: Layer, x: Tensor) -> Tensor:
        """Quantize with the layer's scale group. With float activations, apply only the ReLU."""
        bits = self.architecture.activation_bits(layer.scale, self.precision)
        if bits > 8:
            if layer.relu6:
                return functional.relu6(x)
            return x.relu() if layer.relu else x
        log_step = self.value(layer.scale, Role.ACTIVATION_LOG_STEP)
        if layer.kind is Kind.RECODE and layer.signed:
            offset = self.value(layer.name, Role.ACTIVATION_OFFSET)
            if bits == 1:
                return quantize_sign(x, log_step, offset)
            return quantize_with_offset(x, log_step, offset, bits)
        if layer.relu6:
            return quantize_relu6(x, log_step, bits)
        return quantize_activation(x, log_step, bits, signed=layer.signed)

    def by_batch(
        self, layer: Layer, x: Tensor, into: tuple[Tensor, Tensor] | tuple[None, None] = (None, None)
    ) -> Tensor:
        """Normalise by the batch's own mean and variance, as training does.

        `x` is float32[N, C, H, W]. `into` receives the mean and the unbiased variance, float32[C] each.
        """
        gamma_C, beta_C = self._affine(layer)
        mean_C, variance_C = into
        return functional.batch_norm(
            x, mean_C, variance_C, gamma_C, beta_C, training=True, momentum=1.0, eps=NORM_EPSILON
        )

    def by_moments(self, layer: Layer, x: Tensor) -> Tensor:
        """Normalise with the stored moments, as inference does, rounding the bias to whole accumulator units."""
        mean_C = self.value(layer.name, Role.MEAN)
        variance_C = self.value(layer.name, Role.VARIANCE)
        gamma_C, beta_C = self._affine(layer)
        beta_C = beta_C + self._aside(self._norm_rounding, layer)
        return functional.batch_norm(x, mean_C, variance_C, gamma_C, beta_C, training=False, eps=NORM_EPSILON)

    def weight_bits(self, layer: str) -> int:
        """Bits of a layer's weights at this precision."""
        return self.precision.bits_of(pinned=self.architecture.by_name[layer].pinned)

    def value(self, owner: str, role: Role) -> Tensor:
        """The tensor of a layer or scale group."""
        return self.values[f"{owner}.{role}"]

    def _normalised(self, layer: Layer, x: Tensor, normalise: Normalise) -> Tensor:
        if self.architecture.norm is Norm.BATCH:
            return normalise(layer, x)
        groups = self.architecture.norm_groups(layer.out_shape[0])
        return functional.group_norm(x, groups, *self._affine(layer), eps=NORM_EPSILON)

    def _affine(self, layer: Layer) -> tuple[Tensor, Tensor]:
        return self.value(layer.name, Role.GAMMA), self.value(layer.name, Role.BETA)

    def _bias(self, layer: Layer) -> Tensor | None:
        if not layer.has_bias:
            return None
        bias_O = self.value(layer.name, Role.BIAS)
        return bias_O + self._rounding(layer, bias_O, torch.ones_like(bias_O))

    @torch.no_grad()
    def _norm_rounding(self, layer: Layer) -> Tensor:
        gamma_C, beta_C = self._affine(layer)
        gain_C = gamma_C.double() / (self.value(layer.name, Role.VARIANCE).double() + NORM_EPSILON).sqrt()
        return self._rounding(layer, beta_C - self.value(layer.name, Role.MEAN) * gain_C, gain_C)

    @torch.no_grad()
    def _rounding(self, layer: Layer, constant_O: Tensor, gain_O: Tensor) -> Tensor:
        """Return the error float32[O] that the exporter adds by rounding a layer's bias to accumulator units.

        The arithmetic matches `export.graph`, in float64. One unit is tiny with 8-bit inputs, but with 1-bit inputs it
        spans several levels of an 8-bit stream.
        """
        bits = self.weight_bits(layer.name)
        if max(bits, self.precision.activation_bits) > 8:
            return torch.zeros_like(constant_O, dtype=torch.float32)
        step_O = unit_of(self.latent(layer), *self._weight_steps(layer), bits)
        scale_O = (step_O * gain_O.abs().double()).float()
        unit_O = self._input_step(layer) * scale_O.double()
        rounding_O = (constant_O / unit_O).round().mul(unit_O).sub_(constant_O)
        return rounding_O.nan_to_num_(0.0, 0.0, 0.0).float()  # if the unit is 0, the exporter keeps the constant

    def _input_step(self, layer: Layer) -> Tensor:
        source = self._rows.scale_of(layer.inputs[0])
        if source == INPUT:
            return torch.tensor(INPUT_STEP).double()
        return step_of(self.value(source, Role.ACTIVATION_LOG_STEP)).double()

    def _weight_steps(self, layer: Layer) -> tuple[Tensor | None, Tensor | None]:
        """Return the log step and log scale of a layer's weight. Each is None if the grid does not have it."""
        role = Role.CODE_LOG_STEP if self.architecture.nested else Role.WEIGHT_LOG_STEP
        names = (f"{layer.name}.{role}", f"{layer.name}.{Role.WIDTH_LOG_SCALE}")
        return self.values.get(names[0]), self.values.get(names[1])

    def _prelu(self, layer: Layer, x: Tensor) -> Tensor:
        shift_in, shift_out = (self.value(layer.name, role).view(-1, 1, 1) for role in (Role.SHIFT_IN, Role.SHIFT_OUT))
        return functional.prelu(x - shift_in, self.value(layer.name, Role.SLOPE)) + shift_out

    def _padded(self, layer: Layer, x: Tensor) -> Tensor:
        """Pad binary inputs with −step, because binary kernels have no zero. Other inputs are returned unchanged."""
        source = self._rows.by_name.get(layer.inputs[0])
        if source is None or source.kind is not Kind.RECODE or not source.signed or self.precision.activation_bits > 1:
            return x
        edges = (layer.padding,) * 4
        border = functional.pad(x.new_zeros((1, 1, *x.shape[2:])), edges, value=1.0)
        return functional.pad(x, edges) - border * step_of(self.value(source.scale, Role.ACTIVATION_LOG_STEP))


def _root(x: Tensor) -> Tensor:
    """√x, with the gradient of √(x + ε)."""
    smooth = (x + ROOT_EPSILON).sqrt()
    return smooth + (x.sqrt() - smooth).detach()


def _last_uses(rows: Architecture) -> dict[str, list[str]]:
    """Map each layer to the outputs that no later layer reads."""
    last_reader = {name: layer.name for layer in rows.layers for name in layer.inputs}
    spent: dict[str, list[str]] = {layer.name: [] for layer in rows.layers}
    for name, reader in last_reader.items():
        spent[reader].append(name)
    return spent


def _convolve(layer: Layer, x: Tensor, weight_OIKK: Tensor, bias_O: Tensor | None = None) -> Tensor:
    """Convolve an input that may already be padded, working around two problems in the library's kernels.

    A strided 1×1 convolution subsamples its input first, because oneDNN's gradient kernel overruns its buffer for
    narrow layers (oneDNN issue 6035). A depthwise convolution pads an input smaller than its window first, because the
    gradient is otherwise nine times slower. The arithmetic is unchanged.
    """
    stride = layer.stride
    padding = layer.padding if x.shape[2:] == layer.in_shape[1:] else 0
    if layer.kernel == 1 and stride > 1:
        x = x[:, :, ::stride, ::stride].contiguous(memory_format=torch.channels_last)
        stride = 1
    if layer.groups > 1 and padding and min(x.shape[2:]) < layer.kernel:
        x = functional.pad(x, (padding,) * 4)
        padding = 0
    return functional.conv2d(x, weight_OIKK, bias_O, stride, padding, groups=layer.groups)


class _Flat(Function):
    """Flattens each picture channel by channel, and returns the gradient as channels_last.

    With the gradient layout of a plain `flatten`, the backward pass of pooling would be ten times slower.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        ctx.shape = x.shape
        return x.flatten(1)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return gradient.view(ctx.shape).contiguous(memory_format=torch.channels_last)


def _levels(pictures_NCHW: Tensor, zero: int) -> Tensor:
    """Convert pictures to float32 multiples of the input step, centred on the grey level `zero`.

    The result is always a new tensor. With one channel both layouts look contiguous, so `contiguous` would keep the
    caller's strides. Different strides select different kernels, whose sums differ in the last bit.
    """
    x = torch.empty(pictures_NCHW.shape, device=pictures_NCHW.device, memory_format=torch.channels_last)
    return x.copy_(pictures_NCHW).sub_(zero).mul_(INPUT_STEP)


def trained(spec: TensorSpec, tensors: Mapping[str, Float32 | Tensor], device: str = "cpu") -> Tensor:
    """Return the tensor for `spec`. An array is copied to a tensor that requires a gradient, unless it is a moment.

    Raises:
        TrainerError: it is missing or has the wrong shape.
    """
    given = tensor_for(spec, tensors)
    if isinstance(given, Tensor):
        return given
    value = torch.from_numpy(given.astype(np.float32))
    if value.dim() == 4:
        value = value.contiguous(memory_format=torch.channels_last)
    return value.to(device).requires_grad_(spec.role not in MOMENTS)


class Model:
    """A model at one or several precisions, whose networks share their tensors.

    Attributes:
        precisions: in the order given by the task.
        device: the PyTorch device.
        specs: `architecture.tensors(*precisions)`.
        values: the tensors of `specs` by name. All except the moments are trained.
        networks: one per precision.
    """

    def __init__(
        self,
        architecture: Architecture,
        precisions: tuple[Precision, ...],
        tensors: Mapping[str, Float32],
        device: str = "cpu",
        aside: Aside = call,
    ) -> None:
        self._aside = aside
        self.architecture = architecture
        self.precisions = precisions
        self.device = device
        self.specs = architecture.tensors(*precisions)
        self.values: dict[str, Tensor] = {spec.name: trained(spec, tensors, device) for spec in self.specs}
        self.networks = {precision: self.network_for(precision) for precision in precisions}

    @property
    def own(self) -> Network:
        """The network of the first precision, for which accuracy is reported."""
        return self.networks[self.precisions[0]]

    def tensors(self) -> Tensors:
        """Copies of all tensors, float32 in the table's shapes."""
        return {name: np.array(value.detach().cpu().numpy(), order="C") for name, value in self.values.items()}

    @torch.no_grad()
    def update(self, tensors: Tensors) -> None:
        for name, value in tensors.items():
            self.values[name].copy_(torch.from_numpy(value))

    def fix(self, owners: Iterable[str]) -> None:
        """Freeze the tensors of these layers and scales."""
        fixed = set(owners)
        for spec in self.specs:
            if spec.owner in fixed:
                self.values[spec.name].requires_grad_(False)

    def check_steps(self) -> None:
        """Raise TrainerError, which names the tensor, if a learned step is zero or not finite."""
        for network in self.networks.values():
            network.check_steps()

    def network_for(self, rung: Precision) -> Network:
        """Return a network over the model's tensors, at one of its precisions and perhaps a smaller input size."""
        precision = precision_of(rung)
        mine = (spec for spec in self.specs if spec.profile in {"", str(precision)})
        values = {spec.plain_name: self.values[spec.name] for spec in mine}
        return Network(network_of(rung, self.architecture), precision, values, self._aside)
