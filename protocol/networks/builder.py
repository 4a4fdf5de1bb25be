"""Build a network's layer table while tracking shapes."""

from typing import Final

from bitfleet.protocol.model.architecture import INPUT, Kind, Layer, Shape
from bitfleet.protocol.model.pooling import GRID
from bitfleet.protocol.model.transformer import FEATURES_PER_CHANNEL, Transformer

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
