"""Networks without shortcuts: a small CNN, VGG-small, FedZip's network, and a MobileNet for small pictures."""

from functools import partial
from typing import Final

from bitfleet.protocol.model.architecture import INPUT
from bitfleet.protocol.networks.spec import Builder, Family, Options, register, scaled

BLOCKS: Final = ((64, 1), (128, 2), (128, 1), (256, 2), (256, 1), (512, 2), (512, 1))
"""Channels at full width and stride: MobileNet's first blocks, without its five repeated blocks."""


def _cnn4(builder: Builder, options: Options) -> str:
    x = builder.conv("conv1", INPUT, scaled(16, options.width), 3, 2, pinned=True)
    for number, channels in enumerate((32, 64, 128), start=2):
        x = builder.conv(f"conv{number}", x, scaled(channels, options.width), 3, 2)
    return builder.avgpool(x)


def _vgg_small(builder: Builder, options: Options) -> str:
    x = INPUT
    for stage, channels in enumerate((128, 256, 512), start=1):
        for number in (1, 2):
            first = stage == number == 1
            last = (stage, number) == (3, 2)
            name = f"conv{stage}.{number}"
            x = builder.conv(name, x, scaled(channels, options.width), pinned=first, wide=last)
        x = builder.maxpool(f"pool{stage}", x, 2, 2)
    return x


def _fedzip_cnn(builder: Builder, options: Options) -> str:
    x = builder.conv("conv1", INPUT, scaled(32, options.width), padding=0, norm=False, pinned=True)
    x = builder.conv("conv2", x, scaled(64, options.width), padding=0, norm=False)
    x = builder.maxpool("pool", x, 2, 2)
    return builder.linear("hidden", x, scaled(128, options.width), wide=True)


cnn4: Final = register(Family("cnn4", _cnn4, input_shape=(1, 28, 28)))
"""Four 3×3 convolutions of stride 2 and global average pooling: 98,682 parameters at width 1."""

vgg_small: Final = register(Family("vgg-small", _vgg_small))
"""Six 3×3 convolutions, pooled after every second one, and one linear layer: 4.66 M parameters at width 1.

The network on which low-bit quantizers are usually compared on 32×32 pictures (D. Zhang et al., "LQ-Nets", ECCV 2018,
arXiv 1807.10029).
"""

fedzip_cnn: Final = register(Family("fedzip-cnn", _fedzip_cnn, input_shape=(1, 28, 28), normalised=False))
"""Two unpadded 3×3 convolutions, max pooling, a hidden layer of 128: 1,199,882 parameters at width 1.

A. Malekijoo et al., "FedZip", arXiv 2102.01593: 98 % of its weights are in the hidden layer. It has biases instead of
normalisation.
"""


def _mobile(builder: Builder, options: Options, *, wide: bool) -> str:
    """Build MobileNet. With `wide`, depthwise convolutions keep 8-bit weights and inputs."""
    x = builder.conv("stem", INPUT, scaled(32, options.width), 3, 2, wide=wide, pinned=True)
    for number, (channels, stride) in enumerate(BLOCKS, start=1):
        x = builder.conv(f"block{number}.depthwise", x, builder.shape(x)[0], 3, stride, depthwise=True, pinned=wide)
        x = builder.conv(f"block{number}.pointwise", x, scaled(channels, options.width), 1, wide=wide)
    return builder.avgpool(x)


mobile: Final = register(Family("mobile", partial(_mobile, wide=False)))
"""A 3×3 stem of stride 2 and seven pairs of a depthwise 3×3 and a pointwise 1×1 convolution (A. G. Howard et al.,
"MobileNets", arXiv 1704.04861)."""

mobile8: Final = register(Family("mobile8", partial(_mobile, wide=True)))
"""`mobile` with 8-bit depthwise convolutions. Use it below 8 bits; at W4A4 it needs an eighth more arithmetic.

A depthwise sum has only nine products, so one weight changing level during training shifts it a lot (M. Nagel et al.,
"Overcoming Oscillations in Quantization-Aware Training", ICML 2022, arXiv 2203.11086).
"""
