"""The layer table that describes a network to all packages.

The trainer builds its PyTorch module from the table and the exporter its ONNX graph, so the trained and the deployed
network cannot differ. The allocator derives costs from it, and the decoder checks shapes against it. The tables
themselves are in `protocol.networks`.

Shapes: C channels, H rows, W columns of one picture; O output and I input channels of a weight, K kernel size.

**Scales.** Every layer that stores activations belongs to a `scale`: a group of activations that share one quantization
step. Both inputs and the output of a residual add form one group (a "stream"), which makes the add exact integer
arithmetic on every processor. Streams are `wide`: they keep 8 bits at every precision, because shortcuts would lose
information with fewer. A `RECODE` layer narrows a stream before a convolution. At 8 bits and above it has no effect,
and `Architecture.at` drops it.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, fields, replace
from enum import StrEnum
from functools import cached_property, lru_cache
from hashlib import sha256
from math import gcd, inf, log, prod
from typing import Any, Final, NamedTuple, Self

from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import Float32, Precision

# --- The scale of brightness of pictures with more than eight bits (BF-295) ---

LEVELS_CAPABILITY: Final = "levels"
"""A device that reads pictures by an architecture's `levels` lists this among its codecs."""
_NUMBER: Final = r"-?\d{1,6}(?:\.\d{1,9})?(?:e[+-]\d\d)?"
LEVELS_PATTERN: Final = rf"{_NUMBER}\.\.{_NUMBER}"


class Levels(NamedTuple):
    """The range of values that is divided into 256 equal steps. It is written as `0..4096` for twelve bits."""

    black: float
    white: float

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises Malformed."""
        if re.fullmatch(LEVELS_PATTERN, text, re.ASCII):
            levels = cls(*map(float, text.split("..")))
            if levels.black < levels.white and str(levels) == text:
                return levels
        raise Malformed(f"levels {text[:32]!r}: expected the values of black and of white, such as 0..4096")

    def __str__(self) -> str:
        return f"{self.black:g}..{self.white:g}"


def covering_levels(ranges: Iterable[Levels | None]) -> Levels | None:
    """Return the narrowest levels that include all of these, or None if there are none."""
    found = list(filter(None, ranges))
    if not found:
        return None
    return Levels(min(each.black for each in found), max(each.white for each in found))


# --- The table ---

Shape = tuple[int, ...]
Tensors = dict[str, Float32]
"""The tensors of one model by `TensorSpec.name`."""

INPUT: Final = "input"
"""The name by which layers refer to the picture. Its step is always 1/255 and its zero point is `Architecture.zero`."""

INPUT_STEP: Final = 1.0 / 255.0
NORM_EPSILON: Final = 1e-5
"""Added to the variance before the square root, as PyTorch's BatchNorm does by default."""

RELU6_CEILING: Final = 6.0

MAX_NORM_GROUPS: Final = 8
MIN_GROUP_CHANNELS: Final = 4
"""With fewer channels per group, GroupNorm would compute its statistics from only a handful of pixels."""


class Kind(StrEnum):
    """The type of a layer."""

    CONV = "conv"
    RECODE = "recode"
    PRELU = "prelu"
    MAXPOOL = "maxpool"
    ADD = "add"
    AVGPOOL = "avgpool"
    LINEAR = "linear"
    FEATURES = "features"
    TRANSFORMER = "transformer"


class Role(StrEnum):
    """The role of a tensor, which determines how it is merged and encoded."""

    WEIGHT = "weight"
    BIAS = "bias"
    GAMMA = "gamma"
    BETA = "beta"
    MEAN = "mean"
    VARIANCE = "variance"
    WEIGHT_LOG_STEP = "weight_log_step"
    CODE_LOG_STEP = "code_log_step"
    WIDTH_LOG_SCALE = "width_log_scale"
    ACTIVATION_LOG_STEP = "activation_log_step"
    ACTIVATION_OFFSET = "activation_offset"
    SLOPE = "slope"
    SHIFT_IN = "shift_in"
    SHIFT_OUT = "shift_out"


LOG_STEPS: Final = frozenset({Role.WEIGHT_LOG_STEP, Role.CODE_LOG_STEP, Role.WIDTH_LOG_SCALE, Role.ACTIVATION_LOG_STEP})
"""Steps and scales are stored as natural logarithms, so they stay positive and averaging gives a geometric mean."""

MOMENTS: Final = frozenset({Role.MEAN, Role.VARIANCE})
"""Roles that are merged from counts, sums and sums of squares. All other roles are averaged as deltas."""

PROFILE: Final = MOMENTS | {
    Role.WEIGHT_LOG_STEP,
    Role.WIDTH_LOG_SCALE,
    Role.ACTIVATION_LOG_STEP,
    Role.ACTIVATION_OFFSET,
}
"""Roles that are stored per precision, because batch statistics and steps differ between bit widths."""


class Norm(StrEnum):
    """The type of normalisation after a convolution.

    BATCH: statistics of the training pictures, folded away at export (S. Ioffe, C. Szegedy, ICML 2015,
    arXiv 1502.03167). GROUP: each picture's own statistics over groups of channels, with standardized weights; the
    same at every width and on every device, but computed at inference (Y. Wu, K. He, ECCV 2018, arXiv 1803.08494;
    S. Qiao et al., "Micro-Batch Training with Batch-Channel Normalization and Weight Standardization",
    arXiv 1903.10520).
    """

    BATCH = "batch"
    GROUP = "group"


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """One tensor of a model.

    Attributes:
        name: unique among the tensors of one payload.
        shape: its dimensions.
        role: its role in the layer.
        owner: the layer or scale group it belongs to.
        profile: the precision whose profile it is part of, empty for shared tensors.
    """

    name: str
    shape: Shape
    role: Role
    owner: str
    profile: str = ""

    @property
    def plain_name(self) -> str:
        """The name without a precision prefix."""
        return f"{self.owner}.{self.role}"

    @property
    def size(self) -> int:
        return prod(self.shape)


@dataclass(frozen=True, slots=True)
class Layer:
    """One row of the table.

    RECODE requantizes its input to the precision's activation bits, in its own scale group: unsigned after a ReLU
    (`relu`), else with a learned zero (LSQ+) or, at 1 bit, as ±step around a learned threshold per channel.
    PRELU is y = max(v, 0) + slope·min(v, 0) + shift_out with v = x − shift_in, each learned per channel (Z. Liu et
    al., "ReActNet", ECCV 2020, arXiv 2003.03488). LINEAR reads its input as one row, channel by channel. FEATURES
    joins the square root of each channel's mean of its first input with the means of its second input over a grid
    (`protocol.model.feature_layers`), channel by channel, and applies a ReLU. TRANSFORMER is a whole backbone
    (`protocol.model.feature_layers`).

    Attributes:
        name: unique, dotted as in PyTorch.
        kind: the layer type.
        inputs: names of the layers it reads, or `INPUT`.
        in_shape: (C, H, W) of the first input; (C,) after pooling or a linear layer.
        out_shape: (C, H, W) of the output; (C,) after pooling and for linear layers.
        kernel: K; stride and padding in pixels.
        groups: 1, or the number of channels for a depthwise convolution.
        norm: whether normalisation follows the convolution; if not, it has a bias.
        relu: whether a ReLU follows; its activations are then unsigned.
        scale: the scale group of the output, empty for logits.
        wide: whether its activations keep 8 bits at every precision (streams and the classifier's input).
        pinned: whether its weights stay at 8 bits (first convolution, projections, classifier).
        relu6: whether its ReLU also clips at 6.
    """

    name: str
    kind: Kind
    inputs: tuple[str, ...]
    in_shape: Shape
    out_shape: Shape
    kernel: int = 1
    stride: int = 1
    padding: int = 0
    groups: int = 1
    norm: bool = False
    relu: bool = False
    scale: str = ""
    wide: bool = False
    pinned: bool = False
    relu6: bool = False

    @property
    def ceiling(self) -> float:
        """The largest value that its activation function lets through."""
        return RELU6_CEILING if self.relu6 else inf

    def highest_code(self, step: float, high: int) -> int:
        """Return the largest activation code: `high`, or the code of the ceiling if that is lower, but at least 1."""
        return max(1, round(min(high, RELU6_CEILING / float(step)))) if self.relu6 else high

    @property
    def weight_shape(self) -> Shape | None:
        """(O, I / groups, K, K) of a convolution, (O, I) of a linear layer, None without weights."""
        if self.kind is Kind.CONV:
            return (self.out_shape[0], self.in_shape[0] // self.groups, self.kernel, self.kernel)
        return (self.out_shape[0], prod(self.in_shape)) if self.kind is Kind.LINEAR else None

    @property
    def multiply_adds(self) -> int:
        """Multiply-accumulate operations for one picture."""
        shape = self.weight_shape
        return 0 if shape is None else prod(shape) * prod(self.out_shape[1:])

    @property
    def signed(self) -> bool:
        """Whether its stored activations may be negative, as on a residual branch before the add."""
        return not self.relu and self.kind is not Kind.MAXPOOL and bool(self.scale)

    @property
    def has_bias(self) -> bool:
        """Whether the layer has a bias. Normalised layers do not need one."""
        return self.weight_shape is not None and not self.norm

    @property
    def parameters(self) -> int:
        """The number of trainable parameters, excluding quantization parameters."""
        weights = 0 if self.weight_shape is None else prod(self.weight_shape)
        per_channel = 2 * self.norm + self.has_bias + 3 * (self.kind is Kind.PRELU)
        return weights + per_channel * self.out_shape[0]


class InputShape(tuple[int, ...]):  # noqa: SLOT001 (tuples do not support slots)
    """A (C, H, W) tuple that also carries `Architecture.crop` and `Architecture.levels`.

    It compares equal to the plain tuple, so any code that passes the shape along also passes those.
    """

    crop: int
    levels: Levels | None

    def __new__(cls, shape: Shape, crop: int = 0, levels: Levels | None = None) -> Self:
        made = super().__new__(cls, shape)
        made.crop = crop
        made.levels = levels
        return made


def crop_of(shape: Shape) -> int:
    """Return the crop of an input shape, or 0 for a plain tuple."""
    return shape.crop if isinstance(shape, InputShape) else 0


def levels_of(shape: Shape) -> Levels | None:
    """Return the levels of an input shape, or None for a plain tuple."""
    return shape.levels if isinstance(shape, InputShape) else None


@dataclass(frozen=True)
class Architecture:
    """A network.

    Attributes:
        spec: the string that is sent on the wire and that `protocol.networks.parse` reads.
        input_shape: (C, H, W) of a picture.
        classes: number of logits.
        layers: the rows, in the order of computation.
        norm: the normalisation after its convolutions.
        nested: whether the weight codes of every width are the leading bits of one 8-bit code
            (`protocol.model.weights`).
        zero: the grey level, 0 to 255, that maps to 0. The network reads (pixel − zero)/255, so padding has this
            level. It is black unless the network was pretrained on normalised pictures.
        crop: the size of the centre crop, as 1 to 100 percent of a photograph's shorter side. With 0, the whole
            photograph is resized, ignoring its aspect ratio.
        levels: the scale of brightness of pictures with more than eight bits. With None, each has its own.
    """

    spec: str
    input_shape: Shape
    classes: int
    layers: tuple[Layer, ...] = field(repr=False)
    norm: Norm = Norm.BATCH
    nested: bool = False
    zero: int = 0
    crop: int = 0
    levels: Levels | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "input_shape", InputShape(self.input_shape, self.crop, self.levels))

    @lru_cache(maxsize=64)  # noqa: B019 (architectures are few and cached themselves)
    def at(self, precision: Precision) -> "Architecture":
        """Return the network as it runs at `precision`: without `RECODE` layers if activations have 8 bits or more."""
        if precision.activation_bits < 8:
            return self
        source = {layer.name: layer.inputs[0] for layer in self.layers if layer.kind is Kind.RECODE}
        kept = (layer for layer in self.layers if layer.name not in source)
        layers = (replace(layer, inputs=tuple(source.get(name, name) for name in layer.inputs)) for layer in kept)
        return replace(self, layers=tuple(layers))

    @property
    def is_frozen(self) -> bool:
        """Whether the backbone is one row, which cannot be trained and runs only at W8A8, partly in floats."""
        return self.layers[0].kind is Kind.TRANSFORMER

    @cached_property
    def by_name(self) -> dict[str, Layer]:
        return {layer.name: layer for layer in self.layers}

    @cached_property
    def description(self) -> str:
        """The table as text, with one line for the network and one per layer.

        Attributes at their default are omitted, so adding an attribute does not change the text of existing tables.
        """
        return "\n".join([_non_default_attributes(self, "layers"), *map(_non_default_attributes, self.layers)])

    @cached_property
    def digest(self) -> bytes:
        """The SHA-256 of the description. It reveals when two releases build different layers from the same spec."""
        return sha256(self.description.encode()).digest()

    @cached_property
    def parameters(self) -> int:
        """The total number of trainable parameters."""
        return sum(layer.parameters for layer in self.layers)

    @cached_property
    def multiply_adds(self) -> int:
        """Multiply-accumulate operations for one picture."""
        return sum(layer.multiply_adds for layer in self.layers)

    @cached_property
    def scales(self) -> tuple[str, ...]:
        """The scale groups in order of first use, excluding the input."""
        return tuple(dict.fromkeys(layer.scale for layer in self.layers if layer.scale))

    @cached_property
    def _wide_scales(self) -> frozenset[str]:
        return frozenset({INPUT, *(layer.scale for layer in self.layers if layer.wide)})

    def largest_log_steps(self, *precisions: Precision) -> dict[str, float]:
        """Return the limit of each ReLU6 layer's log step, by tensor name. A larger step would leave codes unused."""
        groups = {layer.scale for layer in self.layers if layer.relu6 and layer.wide}
        steps = (spec for spec in self.tensors(*precisions) if spec.role is Role.ACTIVATION_LOG_STEP)
        return {spec.name: log(RELU6_CEILING / 255) for spec in steps if spec.owner in groups}

    def activation_bits(self, scale: str, precision: Precision) -> int:
        """Return the activation bits of a scale group. Wide groups and the picture have at least 8."""
        bits = precision.activation_bits
        return max(bits, 8) if scale in self._wide_scales else bits

    def scale_of(self, name: str) -> str:
        """Scale group of a layer's output; `INPUT` for the picture."""
        return INPUT if name == INPUT else self.by_name[name].scale

    def norm_groups(self, channels: int) -> int:
        """Return the number of GroupNorm groups for a layer with this many channels."""
        return gcd(channels // MIN_GROUP_CHANNELS, MAX_NORM_GROUPS) if channels % MIN_GROUP_CHANNELS == 0 else 1

    def standardizes(self, layer: Layer) -> bool:
        """Whether a layer's weights are standardized before they are quantized."""
        return layer.norm and self.norm is Norm.GROUP

    @lru_cache(maxsize=64)  # noqa: B019
    def tensors(self, *precisions: Precision) -> tuple[TensorSpec, ...]:
        """Every tensor of a model, in wire order.

        Shared tensors (weights, gains, offsets, biases) come first and are the same for every precision; then the
        profile (moments and learned steps) of each precision. The first precision's tensors have plain names, those
        of the others are named `<precision>/<name>`. 1-bit weights have no learned step: their step is mean|w|.
        """
        specs = [spec for spec in self._all_tensors(precisions[0]) if spec.role not in PROFILE]
        for number, precision in enumerate(precisions):
            prefix = f"{precision}/" if number else ""
            profile = (spec for spec in self._all_tensors(precision) if spec.role in PROFILE)
            specs.extend(replace(spec, name=f"{prefix}{spec.name}", profile=str(precision)) for spec in profile)
        return tuple(specs)

    def _all_tensors(self, precision: Precision) -> Iterator[TensorSpec]:
        """Yield the tensors layer by layer. Layers that `precision` drops have no shared tensors."""
        for layer in self.layers:
            yield from self._layer_tensors(layer, precision)
        if precision.activation_bits > 8:
            return
        rows = self.at(precision)
        for scale in rows.scales:
            yield TensorSpec(f"{scale}.{Role.ACTIVATION_LOG_STEP}", (1,), Role.ACTIVATION_LOG_STEP, scale)
        for layer in rows.layers:
            if layer.kind is Kind.RECODE and layer.signed:
                shape = (layer.out_shape[0] if precision.activation_bits == 1 else 1,)
                yield TensorSpec(f"{layer.name}.{Role.ACTIVATION_OFFSET}", shape, Role.ACTIVATION_OFFSET, layer.name)

    def _layer_tensors(self, layer: Layer, precision: Precision) -> Iterator[TensorSpec]:
        channels = (layer.out_shape[0],)
        if layer.kind is Kind.PRELU:
            for role in (Role.SLOPE, Role.SHIFT_IN, Role.SHIFT_OUT):
                yield TensorSpec(f"{layer.name}.{role}", channels, role, layer.name)
        if layer.weight_shape is None:
            return
        yield TensorSpec(f"{layer.name}.weight", layer.weight_shape, Role.WEIGHT, layer.name)
        if layer.kind is Kind.TRANSFORMER:
            return
        for role in self._per_channel_roles(layer, precision):
            yield TensorSpec(f"{layer.name}.{role}", channels, role, layer.name)

    def _per_channel_roles(self, layer: Layer, precision: Precision) -> Iterator[Role]:
        if layer.norm:
            yield from (Role.GAMMA, Role.BETA)
            if self.norm is Norm.BATCH:
                yield from (Role.MEAN, Role.VARIANCE)
        if layer.has_bias:
            yield Role.BIAS
        bits = precision.bits_of(pinned=layer.pinned)
        if self.nested:
            yield Role.CODE_LOG_STEP
            if bits < 8:
                yield Role.WIDTH_LOG_SCALE
        elif 1 < bits <= 16:
            yield Role.WEIGHT_LOG_STEP


def _non_default_attributes(row: Architecture | Layer, *without: str) -> str:
    """Format the non-default attributes as name=value, sorted by name."""
    values = {item.name: getattr(row, item.name) for item in fields(row) if item.name not in without}
    defaults = {item.name: item.default for item in fields(row)}
    return " ".join(f"{name}={value}" for name, value in sorted(values.items()) if value != defaults[name])


# --- A network's layers and tensors as plain data, for clients written in other languages (BF-060, BF-061) ---


def network_table(network: Architecture, precisions: Iterable[Precision]) -> dict[str, Any]:
    """Return the layer descriptions behind the network's digest, and each precision's tensors in wire order."""
    found = {str(precision): network.tensors(precision) for precision in precisions}
    shared = next(iter(found.values()))
    return {
        "architecture": network.spec,
        "digest": network.digest.hex(),
        "layers": network.description.split("\n"),
        "shared": [_tensor_row(each) for each in shared if not each.profile],
        "profiles": {name: [_tensor_row(each) for each in specs if each.profile] for name, specs in found.items()},
    }


def _tensor_row(spec: TensorSpec) -> list[Any]:
    return [spec.name, list(spec.shape), str(spec.role)]
