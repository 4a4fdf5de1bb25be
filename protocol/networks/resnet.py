"""ResNet18, and its variants for solved classifiers and for binary activations.

K. He, X. Zhang, S. Ren, J. Sun, "Deep Residual Learning for Image Recognition", CVPR 2016, arXiv 1512.03385.

Z. Liu et al., "Bi-Real Net", ECCV 2018, arXiv 1808.00278: a shortcut around every single convolution, so that the
8-bit stream survives the 1-bit convolutions. Z. Liu et al., "ReActNet", ECCV 2020, arXiv 2003.03488: the threshold of
every sign and the shifts around every PReLU are learned per channel.
"""

from functools import partial
from typing import Final

from bitfleet.protocol.model.architecture import INPUT
from bitfleet.protocol.networks.pretrained import InferenceCost, Likeness, PretrainedNetwork, Source, TrainingCost
from bitfleet.protocol.networks.spec import Builder, Family, Options, register, scaled

STAGES: Final = ((64, 1), (128, 2), (256, 2), (512, 2))
"""Channels at full width and stride of the first block."""
BLOCKS: Final = 2

LARGE: Final = "3x3s2"
LAYOUT_SOURCE: Final = "layer3.1.add"


def _resnet18(builder: Builder, options: Options, *, pinned: bool) -> str:
    return builder.avgpool(_blocks(builder, options, len(STAGES) * BLOCKS, pinned=pinned))


def _with_layout(builder: Builder, options: Options) -> str:
    what = _blocks(builder, options, len(STAGES) * BLOCKS - 1, pinned=True)
    return builder.features(what, builder.layout(LAYOUT_SOURCE, options.width))


def _blocks(builder: Builder, options: Options, count: int, *, pinned: bool) -> str:
    """Add the stem and the first `count` blocks. With `pinned`, projection shortcuts keep 8-bit weights."""
    channels = [scaled(base, options.width) for base, _ in STAGES]
    if options.stem == "3x3":
        x = builder.conv("stem.conv", INPUT, channels[0], 3, 1, scale="stream1", wide=True, pinned=True)
    else:
        x = builder.conv("stem.conv", INPUT, channels[0], 7, 2, scale="stream1", wide=True, pinned=True)
        x = builder.maxpool("stem.pool", x, 3, 2, padding=1)
    for stage, block in (divmod(number, BLOCKS) for number in range(count)):
        stride = STAGES[stage][1] if block == 0 else 1
        x = _basic_block(builder, x, f"layer{stage + 1}.{block}", channels[stage], stride, pinned=pinned)
    return x


def _basic_block(builder: Builder, x: str, name: str, channels: int, stride: int, *, pinned: bool) -> str:
    """Two 3×3 convolutions and a shortcut, projected by a 1×1 convolution where the shape changes."""
    stream = f"stream{name.removeprefix('layer').split('.')[0]}"
    narrow = builder.recode(f"{name}.in", x)
    y = builder.conv(f"{name}.conv1", narrow, channels, 3, stride, scale=f"{name}.mid")
    y = builder.conv(f"{name}.conv2", y, channels, 3, 1, relu=False, scale=stream, wide=True)
    if stride != 1 or builder.shape(x)[0] != channels:
        x = builder.conv(
            f"{name}.shortcut", narrow, channels, 1, stride, relu=False, scale=stream, wide=True, pinned=pinned
        )
    return builder.add(f"{name}.add", y, x, scale=stream)


resnet18: Final = register(Family("resnet18", partial(_resnet18, pinned=False), stems=("3x3", "7x7")))
"""Stem `3x3` for small pictures (stride 1, no pooling), `7x7` for 224×224 (stride 2, max pooling).

At full width 11.17 M parameters with the 3×3 stem and 10 classes, 11.69 M with the 7×7 stem and 1000 classes.
"""

resnet18_8: Final = register(Family("resnet18-8", partial(_resnet18, pinned=True), stems=("3x3", "7x7")))
"""ResNet18 with 8-bit projection shortcuts. Use it for narrow networks below 8 bits.

At width 1/8 a shortcut sums only 8 to 32 products, so one weight changing level noticeably shifts the input of all
later blocks.
"""

resnet18_layout: Final = register(Family("resnet18-layout", _with_layout, stems=("3x3", "7x7")))
"""`resnet18-8` without its last block, and with features that suit a solved classifier.

The last block of a pretrained network is specific to the classes that it was trained on. Half of the features tell what
is in the picture: the roots of the last stage's means. The other half tell where: a few combinations of the third
stage's channels, averaged over a grid.
"""

_WEIGHTS: Final = Source(
    "timm/resnet18.tv_in1k",
    commit="bbd144b3e5565108aad885f145491d11bc6ce807",
    sha256="694f673df6520a3158624e8a89af086f59923ee4cd7436fe5bc3bc71d295ad81",
    licence="bsd-3-clause",
    config={
        "architecture": "resnet18",
        "input_size": (3, 224, 224),
        "crop_pct": 0.875,
        "mean": (0.485, 0.456, 0.406),
        "std": (0.229, 0.224, 0.225),
    },
    megabytes=47,
)
"""torchvision's, trained on ImageNet."""
_FORMER_WEIGHTS: Final = Source(
    "timm/resnet18.a1_in1k",
    commit="491b427b45c94c7fb0e78b5474cc919aff584bbf",
    sha256="80c49dee3da4822c009c5a7fe591e9223c5a2cfcf95a4067ca4dfb5a7b89c612",
    licence="apache-2.0",
    config={**_WEIGHTS.config, "crop_pct": 0.95},
)
"""The default of earlier releases, which machines without internet may still have."""

_X86: Final = {
    (4, 8): 0.96,
    (2, 8): 0.96,
    (1, 8): 0.78,
    (8, 4): 0.96,
    (4, 4): 0.75,
    (2, 4): 0.68,
    (1, 4): 0.51,
    (1, 1): 0.31,
}
"""W4A4 is between the figures for untrained and pretrained weights."""
_X86_PER_WEIGHT: Final = {(4, 4): 16.0, (2, 4): 16.0}
"""Fitted to 96 and 64 pixels, like the figure for VNNI. Other precisions need no correction there."""
_INFERENCE_COST: Final = InferenceCost(
    per_multiply_add={"": 1.0},
    speed_ups={"avx2": 1.94, "avx512": 1.94, "avx512-vnni": 1.48, "neon": 1.41, "neon-dot": 1.46, "": 1.0},
    # For ARM, guesses from other runtimes' published times: ncnn on a Pi 4, and ExecuTorch on a Pi 5.
    floats={"neon": 1.35, "neon-dot": 3.6, "": 1.8},
    times={
        "avx2": _X86,
        "avx512": _X86,
        "avx512-vnni": {(4, 4): 0.8, (2, 4): 0.78, (1, 4): 0.76, (1, 1): 0.5},
        "neon": {(4, 4): 0.78, (2, 4): 0.78, (1, 4): 0.71, (1, 1): 0.71},  # W1A1 is assumed not to beat W1A4
        "neon-dot": {(4, 4): 0.81, (2, 4): 0.81, (1, 4): 0.81, (1, 1): 0.66},
        "": {(1, 1): 0.42},
    },
    per_weight=21.0,  # fitted to the four sizes below W8A8@224 on an AMD EPYC
    narrow_per_weight={"avx2": _X86_PER_WEIGHT, "avx512": _X86_PER_WEIGHT, "avx512-vnni": {(1, 4): 14.0}},
)
"""Measured by `scripts/bench/inference` and `budget` with AVX2 and VNNI. ARM figures are predictions: with dot products
from the whole network (`scripts/boards --count`), and otherwise from a Pi 4's inner loops (`--speed`)."""

RESNET18: Final = PretrainedNetwork(
    name="resnet18",
    title="ResNet18",
    family=resnet18_layout,
    whole_families=(resnet18, resnet18_8),
    sources=(_WEIGHTS, _FORMER_WEIGHTS),
    imported="resnet18:width=1,stem=7x7,input=3x224x224,classes=1000,zero=114,crop=88",
    pixels=224,
    # Fewer pixels save time, and fewer bits mainly make the file smaller. So one bit comes last, mostly for devices
    # that cannot download or hold four.
    ladder=(
        ("W8A8", 224),
        ("W8A8", 160),
        ("W4A4", 128),
        ("W4A4", 96),
        ("W4A4", 64),
        ("W4A4", 48),
        ("W1A4", 96),
        ("W1A4", 64),
    ),
    earlier_ladder=(("W8A8", 224), ("W8A8", 160), ("W4A4", 128), ("W4A4", 96), ("W1A4", 96)),
    # In a trail camera's pictures, distances are half of those between pooled features.
    # With narrow activations, rounding alone moves features by 0.02.
    likeness=Likeness(at_eight_bits=0.008, with_narrow_activations=0.03),
    inference_cost=_INFERENCE_COST,
    training_cost=TrainingCost(per_multiply_add=1.0, fixed_share=0.0, inferences=6.0, centres_share=0.77),
)


def _binary18(builder: Builder, options: Options) -> str:
    large = options.stem == LARGE
    channels = scaled(STAGES[0][0], options.width)
    stride, scale = (2, "stem") if large else (1, "stream1")
    x = builder.conv("stem.conv", INPUT, channels, 3, stride, relu=False, scale=scale, wide=True, pinned=True)
    for stage, (channels, stride) in enumerate(STAGES, start=1):
        first = 2 if large and stage == 1 else stride
        for block in range(2 * BLOCKS):
            x = _binary_block(builder, x, stage, block, scaled(channels, options.width), first if block == 0 else 1)
    return builder.avgpool(x)


def _binary_block(builder: Builder, x: str, stage: int, block: int, channels: int, stride: int) -> str:
    """Add a block: narrowed input → 3×3 convolution, plus the stream (projected if its shape changes) → PReLU."""
    name = f"layer{stage}.{block}"
    stream = f"stream{stage}"
    y = builder.recode(f"{name}.in", x)
    y = builder.conv(f"{name}.conv", y, channels, 3, stride, relu=False, scale=stream, wide=True)
    if stride != 1 or builder.shape(x)[0] != channels:
        x = builder.conv(f"{name}.shortcut", x, channels, 1, stride, relu=False, scale=stream, wide=True, pinned=True)
    total = builder.add(f"{name}.add", y, x, scale=stream, relu=False)
    return builder.prelu(f"{name}.prelu", total, scale=stream)


binary18: Final = register(Family("binary18", _binary18, stems=("", LARGE)))
"""ResNet18's stages with a shortcut around each of the 16 convolutions.

The default stem, for small pictures, has stride 1. With `3x3s2`, for 224×224, the stem and the first block have stride
2, as in ReActNet. ResNet18's 7×7 stem would take nearly half as long as all binary convolutions together, and its max
pooling pads with zeros, which would override the negative values of a signed stream.
"""
