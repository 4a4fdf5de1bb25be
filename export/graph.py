"""Compute a network's constants: attach tensors to layers, quantize the weights and fold in normalisation.

A `Graph` holds one node per layer that has weights. Each step turns the nodes into the next form:

    build ──> After ── quantize_weights ──> Coded ── fold_integer ──> FoldedInteger
              After ── float_weights ─────> Latent ── fold_float ───> FoldedFloat

Weights are exported exactly as trained: the trainer's fake quantization mirrors `protocol.model.weights.coded_weight`,
and nothing is calibrated or adjusted here. Folding merges normalisation into the preceding convolution.

B. Jacob et al., "Quantization and Training of Neural Networks for Efficient Integer-Arithmetic-Only Inference",
CVPR 2018, arXiv 1712.05877, section 3.2. With the gain g = γ/√(σ² + ε),

    γ·(v − μ)/√(σ² + ε) + β = g·v + (β − μ·g),    v = s_x·s_w·Σ q_x·q_w

so the scale becomes s_w·|g| and the constant β − μ·g becomes a bias in units of s_x·s_w·|g|. Weight integers keep
their magnitude. Each of these cases has a test with the same number:

1. Float network: weights times g, bias β − μ·g.
2. g > 0: codes unchanged.
3. g < 0: the sign moves into the codes, because a scale is positive.
4. g = 0, or so small that scales leave float32's normal numbers: the channel is dead and outputs a constant. The
   scale is chosen such that the bias becomes ±`MAX_BIAS`, and codes become 0. Grids without a 0 (1 and 2 bits, nested
   codes below 8) keep the sign of every code: next to such a bias, ±1 moves the output by less than a level.
5. g so small that the bias would exceed `MAX_BIAS`: dead as well. Its weights would have moved the output by at most
   1/14 of its constant with every input at 255, and by far less than a level with real ones.
6. No normalisation (the classifier, networks with biases): g = 1, and the trained bias is the constant.
7. GroupNorm: its moments depend on the picture, so it cannot be folded and stays in the layer.

Shapes: O output channels, X the remaining axes of a weight (I·K·K of a convolution, I of a linear layer), C channels
of activations.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Generic, TypeVar

import numpy as np
import numpy.typing as npt

from bitfleet.export.arithmetic import (
    Coding,
    Int32,
    binary_coding,
    multiplier,
    offset_coding,
    offset_zero,
    picture_coding,
    plain_coding,
    require_supported,
)
from bitfleet.export.errors import ExportError
from bitfleet.protocol.model.architecture import (
    INPUT,
    LOG_STEPS,
    NORM_EPSILON,
    Architecture,
    Kind,
    Layer,
    Norm,
    Role,
    Tensors,
    TensorSpec,
)
from bitfleet.protocol.model.precision import MAX_BIAS, Float32, Int8, Precision, step_of
from bitfleet.protocol.model.weights import Grid, coded_weight, grid_of, latent_weight

MAX_LOG_STEP: Final = 25.0
"""Learned steps must be in [e^−25, e^25], or 1.4e−11 to 7.2e10, so that a product of three fits in float32."""
MIN_CONSTANT: Final = 2.0**-40
"""Smaller constants of dead channels are treated as 0."""
MIN_UNIT: Final = float(np.finfo(np.float32).tiny)

Float64 = npt.NDArray[np.float64]
T = TypeVar("T", bound=np.generic)
N = TypeVar("N")
M = TypeVar("M")


@dataclass(frozen=True, slots=True)
class BatchNorm:
    """Normalisation by known moments, float32[O] each: γ·(v − μ)/√(σ² + ε) + β."""

    gamma_O: Float32
    beta_O: Float32
    mean_O: Float32
    variance_O: Float32


@dataclass(frozen=True, slots=True)
class GroupNorm:
    """Normalisation by each picture's own moments, over `groups` groups of channels."""

    gamma_O: Float32
    beta_O: Float32
    groups: int


@dataclass(frozen=True, slots=True)
class Bias:
    """Plain addition, float32[O]."""

    bias_O: Float32


After = BatchNorm | GroupNorm | Bias
"""The operation that follows a layer's sums of products."""


@dataclass(frozen=True, slots=True)
class Latent:
    """Float weights, standardized if the network requires it."""

    weight_OX: Float32
    after: After


@dataclass(frozen=True, slots=True)
class Coded:
    """Weights as integers times a step per channel."""

    codes_OX: Int8
    step_O: Float32
    after: After


@dataclass(frozen=True, slots=True)
class FoldedFloat:
    """A folded float layer. If `norm` is set, it could not be folded and the bias is 0."""

    weight_OX: Float32
    bias_O: Float32
    norm: GroupNorm | None


@dataclass(frozen=True, slots=True)
class FoldedInteger:
    """A folded integer layer, with its bias in units of input step · scale. If `norm` is set, the bias is 0."""

    codes_OX: Int8
    scale_O: Float32
    bias_O: Int32
    norm: GroupNorm | None


@dataclass(frozen=True, slots=True)
class Prelu:
    """y = max(v, 0) + slope·min(v, 0) + shift_out with v = x − shift_in, float32[C] each."""

    slope_C: Float32
    shift_in_C: Float32
    shift_out_C: Float32


@dataclass(frozen=True)
class Graph(Generic[N]):
    """A network whose nodes all have the same form.

    Attributes:
        architecture: the network as it runs at this precision.
        precision: the export precision.
        nodes: by layer name, for the layers that have weights.
        codings: how every layer but the last stores its output, by layer name, `INPUT` included; empty at fp32.
        prelus: by layer name.
        thresholds_C: thresholds of the layers that narrow a signed stream to 1 bit, float32[C] by layer name.
        frozen: the weight of a frozen backbone, by its name. It has no node.
    """

    architecture: Architecture
    precision: Precision
    nodes: Mapping[str, N]
    codings: Mapping[str, Coding]
    prelus: Mapping[str, Prelu]
    thresholds_C: Mapping[str, Float32]
    frozen: Mapping[str, Float32] = field(default_factory=dict)

    def map(self, change: Callable[[Layer, N], M]) -> "Graph[M]":
        """Return a graph with `change` applied to every node."""
        table = self.architecture.by_name
        nodes = {name: change(table[name], node) for name, node in self.nodes.items()}
        return Graph(
            self.architecture, self.precision, nodes, self.codings, self.prelus, self.thresholds_C, self.frozen
        )

    def coding_in(self, layer: Layer) -> Coding:
        """How a layer's first input is stored."""
        return self.codings[layer.inputs[0]]


def float_numbers(architecture: Architecture, precision: Precision, tensors: Tensors) -> Graph[FoldedFloat]:
    """Compute the constants of an fp32 network.

    Raises:
        ExportError: the tensors do not fit the network.
    """
    return fold_float(float_weights(build(architecture, precision, tensors), tensors))


def integer_numbers(architecture: Architecture, precision: Precision, tensors: Tensors) -> Graph[FoldedInteger]:
    """Compute the constants of an integer network, which the model and the reference share.

    Raises:
        ExportError: the tensors do not fit the network.
    """
    return fold_integer(quantize_weights(build(architecture, precision, tensors), tensors))


def build(architecture: Architecture, precision: Precision, tensors: Tensors) -> Graph[After]:
    """Check all tensors and attach them to their layers, except for the weights.

    Raises:
        ExportError: the exporter does not write this precision, or a tensor is missing, misshapen, not
            finite or out of range.
    """
    require_supported(precision, nested=architecture.nested, frozen=architecture.is_frozen)
    for spec in architecture.tensors(precision):
        _check_tensor(tensors, spec)
    rows = architecture.at(precision)

    def tensor(layer: Layer, role: Role) -> Float32:
        return tensors[f"{layer.name}.{role}"]

    def after(layer: Layer) -> After:
        if not layer.norm:
            return Bias(tensor(layer, Role.BIAS))
        gamma_O = tensor(layer, Role.GAMMA)
        beta_O = tensor(layer, Role.BETA)
        if rows.norm is Norm.GROUP:
            return GroupNorm(gamma_O, beta_O, rows.norm_groups(layer.out_shape[0]))
        return BatchNorm(gamma_O, beta_O, tensor(layer, Role.MEAN), tensor(layer, Role.VARIANCE))

    def prelu(layer: Layer) -> Prelu:
        return Prelu(*(tensor(layer, role) for role in (Role.SLOPE, Role.SHIFT_IN, Role.SHIFT_OUT)))

    frozen = {layer.name: tensor(layer, Role.WEIGHT) for layer in rows.layers if layer.kind is Kind.TRANSFORMER}
    return Graph(
        rows,
        precision,
        nodes={layer.name: after(layer) for layer in rows.layers if layer.weight_shape and layer.name not in frozen},
        frozen=frozen,
        codings={} if precision.is_float else codings_of(rows, precision, tensors),
        prelus={layer.name: prelu(layer) for layer in rows.layers if layer.kind is Kind.PRELU},
        thresholds_C={
            row.name: tensor(row, Role.ACTIVATION_OFFSET)
            for row in rows.layers
            if is_signed_recode(row) and precision.activation_bits == 1
        },
    )


def is_signed_recode(layer: Layer) -> bool:
    """Whether a row narrows a signed stream."""
    return layer.kind is Kind.RECODE and layer.signed


def codings_of(rows: Architecture, precision: Precision, tensors: Tensors) -> dict[str, Coding]:
    """Return the coding of the picture and of every layer's output except the logits."""
    made = {INPUT: picture_coding(rows.zero)}
    for layer in rows.layers:
        if not layer.scale:
            continue
        step = step_of(tensors[f"{layer.scale}.{Role.ACTIVATION_LOG_STEP}"])[0]
        bits = rows.activation_bits(layer.scale, precision)
        if not is_signed_recode(layer):
            coding = plain_coding(step, bits, signed=layer.signed)
            made[layer.name] = replace(coding, high=layer.highest_code(float(step), coding.high))
        elif bits == 1:
            made[layer.name] = binary_coding(step)
        else:
            zero = offset_zero(step, bits, tensors[f"{layer.name}.{Role.ACTIVATION_OFFSET}"][0])
            made[layer.name] = offset_coding(step, bits, zero)
    return made


def _check_tensor(tensors: Tensors, spec: TensorSpec) -> None:
    values: Any = tensors.get(spec.name)
    if values is None:
        raise ExportError(f"tensor {spec.name} is missing")
    if values.shape != spec.shape or values.dtype != np.float32:
        raise ExportError(
            f"tensor {spec.name} is {values.dtype}{list(values.shape)}: expected float32{list(spec.shape)}"
        )
    if not np.isfinite(values).all():
        count = int(np.count_nonzero(~np.isfinite(values)))
        raise ExportError(f"tensor {spec.name}: {count} of {values.size} values are NaN or infinite")
    if spec.role is Role.VARIANCE and (values < 0).any():
        raise ExportError(f"tensor {spec.name} holds {values.min():g}: expected variances of at least 0")
    if spec.role in LOG_STEPS and (np.abs(values) > MAX_LOG_STEP).any():
        worst = values[np.abs(values).argmax()]
        raise ExportError(f"tensor {spec.name} holds {worst:g}: expected log steps within ±{MAX_LOG_STEP:g}")


def float_weights(graph: Graph[After], tensors: Tensors) -> Graph[Latent]:
    """Attach the float32 weights, standardized if the network requires it."""
    network = graph.architecture
    return graph.map(lambda layer, after: Latent(latent_weight(network, layer, tensors), after))


def quantize_weights(graph: Graph[After], tensors: Tensors) -> Graph[Coded]:
    """Quantize every weight to int8 codes and a step per output channel.

    Raises:
        ExportError: the graph is float, or a code is outside its grid.
    """
    if graph.precision.is_float:
        raise ExportError("quantize_weights: fp32 weights stay float, expected an integer precision")

    def change(layer: Layer, after: After) -> Coded:
        coded = coded_weight(graph.architecture, layer, graph.precision, tensors)
        grid = grid_of(graph.architecture, layer, graph.precision)
        if not grid.holds(coded.codes_OX):
            raise ExportError(f"layer {layer.name}: codes outside the grid of {grid.bits} bits")
        return Coded(coded.codes_OX, coded.step_O, after)

    return graph.map(change)


@dataclass(frozen=True, slots=True)
class Folding:
    """The result of folding a layer: its scale, its bias and the effect on its codes (1 kept, −1 negated, 0 dead)."""

    effect_O: Int8
    scale_O: Float32
    bias_O: Int32


def fold_float(graph: Graph[Latent]) -> Graph[FoldedFloat]:
    """Cases 1 and 7: fold every layer into float weights and a bias, keeping any GroupNorm.

    Raises:
        ExportError: a folded value overflows float32.
    """

    def change(layer: Layer, node: Latent) -> FoldedFloat:
        gain_O, constant_O = _affine(node.after, len(node.weight_OX))
        with np.errstate(over="ignore"):
            gain_OX = _per_channel(gain_O, node.weight_OX.ndim)
            weight_OX = np.empty_like(node.weight_OX)
            np.multiply(node.weight_OX, gain_OX, out=weight_OX, casting="same_kind")  # float64, in small buffers
            bias_O = constant_O.astype(np.float32)
        if not (np.isfinite(weight_OX).all() and np.isfinite(bias_O).all()):
            raise ExportError(f"layer {layer.name}: normalisation folded into the weights overflows float32")
        return FoldedFloat(weight_OX, bias_O, group_norm(node.after))

    return graph.map(change)


def fold_integer(graph: Graph[Coded]) -> Graph[FoldedInteger]:
    """Cases 2 to 7: fold every layer into codes, a scale per channel and an int32 bias, keeping any GroupNorm.

    Raises:
        ExportError: a scale overflows float32.
    """

    def change(layer: Layer, node: Coded) -> FoldedInteger:
        grid = grid_of(graph.architecture, layer, graph.precision)
        return apply_folding(node.codes_OX, fold(graph, layer, node), grid, group_norm(node.after))

    return graph.map(change)


def fold(graph: Graph[Coded], layer: Layer, node: Coded) -> Folding:
    """Compute the folding of one layer.

    Raises:
        ExportError: a scale overflows float32.
    """
    input_step = graph.coding_in(layer).step
    gain_O, constant_O = _affine(node.after, len(node.codes_OX))
    folding = _fold(node.step_O, gain_O, constant_O, float(input_step))
    if group_norm(node.after) is None:
        check_scales(graph, layer, folding.scale_O)
    return folding


def check_scales(graph: Graph[N], layer: Layer, scale_O: Float32) -> None:
    """Raise ExportError unless M of `export.arithmetic` is a finite float32 in every channel."""
    output_step = graph.codings[layer.name].step if layer.scale else np.float32(1)
    multiplier_O = multiplier(graph.coding_in(layer).step, scale_O, output_step)
    bad = np.flatnonzero(~np.isfinite(multiplier_O))
    if bad.size:
        raise ExportError(
            f"layer {layer.name}, channel {bad[0]}: input step · weight scale / output step is"
            f" {multiplier_O[bad[0]]}, expected a finite float32"
        )


def apply_folding(codes_OX: Int8, folding: Folding, grid: Grid, norm: GroupNorm | None) -> FoldedInteger:
    return FoldedInteger(grid.folded(codes_OX, folding.effect_O), folding.scale_O, folding.bias_O, norm)


def group_norm(after: After) -> GroupNorm | None:
    """Case 7: the normalisation that stays with the layer."""
    return after if isinstance(after, GroupNorm) else None


def _fold(step_O: Float32, gain_O: Float64, constant_O: Float64, input_step: float) -> Folding:
    with np.errstate(over="ignore", under="ignore"):
        scale_O = (step_O * np.abs(gain_O)).astype(np.float32)
    unit_O = input_step * scale_O.astype(np.float64)
    dead_O = (unit_O < MIN_UNIT) | (np.abs(constant_O) > MAX_BIAS * unit_O)
    scale_O = np.where(dead_O, _dead_scale(constant_O, input_step), scale_O)
    effect_O = np.where(dead_O, 0, np.where(gain_O < 0, -1, 1)).astype(np.int8)
    bias_O = np.rint(constant_O / (input_step * scale_O.astype(np.float64)))
    return Folding(effect_O, scale_O, bias_O.astype(np.int32))


def _dead_scale(constant_O: Float64, input_step: float) -> Float32:
    with np.errstate(over="ignore"):  # infinity is rejected later, with the layer's name
        return (np.maximum(np.abs(constant_O), MIN_CONSTANT) / (input_step * MAX_BIAS)).astype(np.float32)


def _affine(after: After, channels: int) -> tuple[Float64, Float64]:
    """Gain and constant after the sum of products, float64[O] each."""
    match after:
        case BatchNorm():
            gain_O = after.gamma_O / np.sqrt(after.variance_O.astype(np.float64) + NORM_EPSILON)
            return gain_O, after.beta_O - after.mean_O * gain_O
        case GroupNorm():
            return np.ones(channels), np.zeros(channels)
        case _:
            return np.ones(channels), after.bias_O.astype(np.float64)


def _per_channel(values_O: npt.NDArray[T], ndim: int) -> npt.NDArray[T]:
    return values_O.reshape(-1, *(1,) * (ndim - 1))
