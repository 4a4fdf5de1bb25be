"""The spec string that names a network, the families that it can name, and the builder of their tables."""

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from bitfleet.protocol.errors import Malformed, Unsupported
from bitfleet.protocol.model.architecture import INPUT, LEVELS_PATTERN, Architecture, Kind, Layer, Levels, Norm, Shape
from bitfleet.protocol.model.feature_layers import FEATURES_PER_CHANNEL, GRID, Transformer

# --- Building a table of layers, while tracking their shapes ---

POOL: Final = "pool"
CLASSIFIER: Final = "classifier"
LAYOUT: Final = "layout"
LAYOUT_CHANNELS: Final = 32
"""On a 4×4 grid, these give about as many features as tell what is in the picture."""
CHANNEL_MULTIPLE: Final = 4
"""Channel counts are multiples of this, so that rows of 2-bit codes fill whole bytes."""


def scaled(channels: int, width: float) -> int:
    """Scale a channel count by the width multiplier and round it to a positive multiple of `CHANNEL_MULTIPLE`."""
    return max(CHANNEL_MULTIPLE, CHANNEL_MULTIPLE * round(channels * width / CHANNEL_MULTIPLE))


class Builder:
    """Collects layers in execution order. Each method that appends a layer returns the layer's name."""

    def __init__(self, input_shape: Shape) -> None:
        self._input_shape = input_shape
        self._layers: dict[str, Layer] = {}

    @property
    def layers(self) -> tuple[Layer, ...]:
        return tuple(self._layers.values())

    def shape(self, name: str) -> Shape:
        """Output shape of a row, or of the picture."""
        return self._input_shape if name == INPUT else self._layers[name].out_shape

    def conv(
        self,
        name: str,
        x: str,
        channels: int,
        kernel: int = 3,
        stride: int = 1,
        *,
        padding: int | None = None,
        depthwise: bool = False,
        norm: bool = True,
        relu: bool = True,
        scale: str = "",
        wide: bool = False,
        pinned: bool = False,
        relu6: bool = False,
    ) -> str:
        """Append a convolution. By default it has "same" padding and its own scale group."""
        shape = self.shape(x)
        padding = kernel // 2 if padding is None else padding
        return self._append(
            Layer(
                name,
                Kind.CONV,
                (x,),
                shape,
                (channels, *_windows(shape, kernel, stride, padding)),
                kernel,
                stride,
                padding,
                groups=channels if depthwise else 1,
                norm=norm,
                relu=relu,
                scale=scale or name,
                wide=wide,
                pinned=pinned,
                relu6=relu6,
            )
        )

    def recode(self, name: str, x: str) -> str:
        """Append a layer that narrows x to the precision's activation bits, in its own scale group."""
        shape = self.shape(x)
        relu = not self._layers[x].signed
        return self._append(Layer(name, Kind.RECODE, (x,), shape, shape, relu=relu, scale=name))

    def prelu(self, name: str, x: str, *, scale: str) -> str:
        """A PReLU with shifts on a stream."""
        shape = self.shape(x)
        return self._append(Layer(name, Kind.PRELU, (x,), shape, shape, scale=scale, wide=True))

    def maxpool(self, name: str, x: str, kernel: int, stride: int, *, padding: int = 0) -> str:
        """Max pooling, which keeps its input's scale."""
        shape = self.shape(x)
        source = self._layers[x]
        out = (shape[0], *_windows(shape, kernel, stride, padding))
        return self._append(
            Layer(name, Kind.MAXPOOL, (x,), shape, out, kernel, stride, padding, scale=source.scale, wide=source.wide)
        )

    def add(self, name: str, left: str, right: str, *, scale: str, relu: bool = True) -> str:
        shape = self.shape(left)
        return self._append(Layer(name, Kind.ADD, (left, right), shape, shape, relu=relu, scale=scale, wide=True))

    def avgpool(self, x: str) -> str:
        shape = self.shape(x)
        relu = not self._layers[x].signed
        return self._append(Layer(POOL, Kind.AVGPOOL, (x,), shape, shape[:1], relu=relu, scale=POOL, wide=True))

    def layout(self, x: str, width: float) -> str:
        """Append the projection of x onto the few channels that tell where things are."""
        return self.conv(LAYOUT, x, scaled(LAYOUT_CHANNELS, width), 1, norm=False, relu=False, wide=True, pinned=True)

    def features(self, what: str, where: str) -> str:
        """Join the roots of the means of `what` with the means of `where` over a grid."""
        shape = self.shape(what)
        count = shape[0] + self.shape(where)[0] * GRID**2
        return self._append(
            Layer(POOL, Kind.FEATURES, (what, where), shape, (count,), relu=True, scale=POOL, wide=True)
        )

    def transformer(self, channels: int, patch: int) -> str:
        """Append a whole frozen backbone."""
        shapes = self._input_shape, (FEATURES_PER_CHANNEL * channels,)
        row = Transformer(POOL, Kind.TRANSFORMER, (INPUT,), *shapes, patch, patch, relu=True, scale=POOL, wide=True)
        return self._append(row)

    def linear(self, name: str, x: str, channels: int, *, wide: bool = False) -> str:
        """A hidden linear layer with bias and ReLU."""
        shape = (channels,)
        return self._append(Layer(name, Kind.LINEAR, (x,), self.shape(x), shape, relu=True, scale=name, wide=wide))

    def classifier(self, x: str, classes: int) -> str:
        """The last layer, pinned at 8 bits; its logits are not quantized."""
        return self._append(Layer(CLASSIFIER, Kind.LINEAR, (x,), self.shape(x), (classes,), pinned=True))

    def _append(self, layer: Layer) -> str:
        self._layers[layer.name] = layer
        return layer.name


def _windows(shape: Shape, kernel: int, stride: int, padding: int) -> Shape:
    return tuple((edge + 2 * padding - kernel) // stride + 1 for edge in shape[1:])


# --- Families and specs ---

MIN_WIDTH: Final = 0.01
MAX_WIDTH: Final = 4.0
MAX_CLASSES: Final = 10_000
MIN_EDGE: Final = 8
MAX_EDGE: Final = 1024
MAX_INPUT_CHANNELS: Final = 16
"""These limits bound the memory a peer can make us allocate. 16 times the size of ResNet18 is too large for a Pi."""
CENTRES_OPTION: Final = ",filters=centres"
"""Ends the spec of the network that has only the centres of another's filters (`protocol.model.method`)."""


@dataclass(frozen=True, slots=True)
class Options:
    """The options in a spec. `stem` is empty if the family has only one."""

    width: float
    input_shape: Shape
    classes: int
    norm: Norm
    nested: bool
    stem: str
    zero: int
    crop: int = 0


@dataclass(frozen=True)
class Family:
    """A set of networks that differ only in their options. Call it to build one.

    Attributes:
        name: first word of the spec.
        rows: appends all layers before the classifier and returns the last layer's name.
        input_shape: the default (C, H, W) of a picture.
        stems: stems to choose from, if any, default first. An empty stem is omitted from the spec.
        normalised: whether the `norm` option applies.
    """

    name: str
    rows: Callable[[Builder, Options], str]
    input_shape: Shape = (3, 32, 32)
    stems: tuple[str, ...] = ()
    normalised: bool = True

    def __call__(
        self,
        *,
        width: float = 1.0,
        stem: str | None = None,
        input_shape: Shape | None = None,
        classes: int = 10,
        norm: Norm = Norm.BATCH,
        nested: bool = False,
        zero: int = 0,
        crop: int = 0,
    ) -> Architecture:
        """Build the network with these options.

        Args:
            width: multiplier of every channel count, rounded to a multiple of 4 channels, at least 4.
            stem: one of the family's `stems`.
            input_shape: (C, H, W) of a picture.
            classes: number of logits.
            norm: the normalisation after its convolutions.
            nested: whether the codes of every width are the leading bits of one 8-bit code.
            zero: the grey level that maps to 0.
            crop: the centre crop in percent of a photograph's shorter side; 0 for no crop.

        Raises:
            Unsupported: an option is out of bounds.
        """
        if stem is None:
            stem = self.stems[0] if self.stems else ""
        options = Options(width, input_shape or self.input_shape, classes, norm, nested, stem, zero, crop)
        self._check(options)
        builder = Builder(options.input_shape)
        builder.classifier(self.rows(builder, options), options.classes)
        return Architecture(
            self._spec(options),
            options.input_shape,
            options.classes,
            builder.layers,
            norm=options.norm,
            nested=options.nested,
            zero=options.zero,
            crop=options.crop,
        )

    def _spec(self, options: Options) -> str:
        values = [f"width={options.width:g}"]
        values += [f"stem={options.stem}"] if options.stem else []
        values += [f"input={'x'.join(map(str, options.input_shape))}", f"classes={options.classes}"]
        values += [f"zero={options.zero}"] if options.zero else []
        values += [f"crop={options.crop}"] if options.crop else []
        values += ["norm=group"] if options.norm is Norm.GROUP else []
        values += ["codes=nested"] if options.nested else []
        return f"{self.name}:{','.join(values)}"

    def _check(self, options: Options) -> None:
        width = options.width
        shape = options.input_shape
        classes = options.classes
        if not MIN_WIDTH <= width <= MAX_WIDTH:
            raise Unsupported(f"{self.name} width {width}: expected {MIN_WIDTH} to {MAX_WIDTH}")
        if options.stem not in (self.stems or ("",)):
            raise Unsupported(
                f"{self.name} stem {options.stem!r}: expected {' or '.join(filter(None, self.stems)) or 'none'}"
            )
        if len(shape) != 3 or not 1 <= shape[0] <= MAX_INPUT_CHANNELS:
            raise Unsupported(f"{self.name} input {shape}: expected (C, H, W) with 1 to {MAX_INPUT_CHANNELS} channels")
        if not all(MIN_EDGE <= edge <= MAX_EDGE for edge in shape[1:]):
            raise Unsupported(f"{self.name} input {shape}: expected edges of {MIN_EDGE} to {MAX_EDGE} pixels")
        if not 2 <= classes <= MAX_CLASSES:
            raise Unsupported(f"{self.name} classes {classes}: expected 2 to {MAX_CLASSES}")
        if not 0 <= options.zero <= 255:
            raise Unsupported(f"{self.name} zero {options.zero}: expected a grey of 0 to 255")
        if not 0 <= options.crop <= 100:
            raise Unsupported(f"{self.name} crop {options.crop}: expected 1 to 100 percent")
        if options.norm is not Norm.BATCH and not self.normalised:
            raise Unsupported(f"{self.name} norm {options.norm}: this network has no normalisation")


FAMILIES: Final[dict[str, Family]] = {}
"""All families by name. Importing `protocol.networks` registers them."""


def register(family: Family) -> Family:
    """Make a family known to `parse`."""
    FAMILIES[family.name] = family
    return family


_SPEC: Final = re.compile(
    r"(?P<family>[a-z0-9-]{1,32}):width=(?P<width>\d(?:\.\d{1,6})?)(?:,stem=(?P<stem>\dx\d(?:s\d)?))?"
    r",input=(?P<c>\d{1,3})x(?P<h>\d{1,5})x(?P<w>\d{1,5}),classes=(?P<classes>\d{1,6})"
    r"(?:,zero=(?P<zero>\d{1,3}))?(?:,crop=(?P<crop>\d{1,3}))?(?P<group>,norm=group)?(?P<nested>,codes=nested)?"
    rf"(?:,levels=(?P<levels>{LEVELS_PATTERN}))?(?P<centres>{CENTRES_OPTION})?",
    re.ASCII,
)


_REQUIRED: Final = ("width", "input", "classes")
_OPTIONS: Final = ("width", "stem", "input", "classes", "zero", "crop", "norm", "codes", "levels", "filters")
"""The options in the order that a spec must list them."""


@lru_cache(maxsize=32)
def parse(spec: str) -> Architecture:
    """Build the network that a spec string names.

    Raises:
        Malformed: the string is not a spec in canonical form.
        Unsupported: no such family, or its values are out of bounds.
    """
    match = _SPEC.fullmatch(spec)
    if match is None:
        raise Malformed(f"architecture {spec[:80]!r}: {_explain(spec)}")
    if match["family"] not in FAMILIES:
        raise Unsupported(f"architecture {spec[:80]!r}: {_explain(spec)}")
    network = FAMILIES[match["family"]](
        width=float(match["width"]),
        stem=match["stem"] or "",
        input_shape=(int(match["c"]), int(match["h"]), int(match["w"])),
        classes=int(match["classes"]),
        norm=Norm.GROUP if match["group"] else Norm.BATCH,
        nested=bool(match["nested"]),
        zero=int(match["zero"] or 0),
        crop=int(match["crop"] or 0),
    )
    if match["levels"]:
        levels = Levels.parse(match["levels"])
        network = replace(network, spec=with_levels(network.spec, levels), levels=levels)
    if match["centres"]:
        network = replace(network, spec=network.spec + CENTRES_OPTION, layers=tuple(map(_centre_only, network.layers)))
    if network.spec != spec:
        raise Malformed(f"architecture {spec[:80]!r}: not canonical, expected {network.spec!r}")
    return network


def _centre_only(layer: Layer) -> Layer:
    """Depthwise filters stay whole, because their centre is a single weight."""
    is_centred = layer.kind is Kind.CONV and layer.kernel == 2 * layer.padding + 1
    return replace(layer, kernel=1, padding=0) if is_centred and layer.groups == 1 else layer


def variant(network: Architecture, *, input_shape: Shape | None = None, classes: int | None = None) -> Architecture:
    """Return the same network for other pictures, or with another number of classes."""
    shape = "x".join(map(str, input_shape or network.input_shape))
    return parse(re.sub(r"input=\w+,classes=\d+", f"input={shape},classes={classes or network.classes}", network.spec))


def with_levels(spec: str, levels: Levels | None) -> str:
    """Return the spec of the same network with another scale of brightness, or with none."""
    start, centres, _ = re.sub(rf",levels={LEVELS_PATTERN}", "", spec).partition(CENTRES_OPTION)
    return f"{start},levels={levels}{centres}" if levels else start + centres


def _explain(spec: str) -> str:
    """Explain what is wrong with an invalid spec."""
    family, _, rest = spec.partition(":")
    if family not in FAMILIES:
        return (
            f"there is no network {family[:32]!r}{_suggestion(family, FAMILIES)}; expected one of {', '.join(FAMILIES)}"
        )
    example = f"expected for example {FAMILIES[family]().spec}"
    given = [option.partition("=")[0] for option in rest.split(",") if option]
    for name in given:
        if name not in _OPTIONS:
            return f"there is no option {name[:32]!r}{_suggestion(name, _OPTIONS)}; {example}"
    missing = [name for name in _REQUIRED if name not in given]
    if missing:
        return f"missing: {', '.join(missing)}; {example}"
    return f"a value or the order of the options is wrong; {example}"


def _suggestion(word: str, known: Iterable[str]) -> str:
    from difflib import get_close_matches  # noqa: PLC0415 (only for errors)

    close = get_close_matches(word[:32], list(known), 1)
    return f" (did you mean {close[0]}?)" if close else ""
