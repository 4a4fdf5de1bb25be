"""MobileNetV2, the pretrained network for the smallest boards and for metered links.

M. Sandler et al., "MobileNetV2: Inverted Residuals and Linear Bottlenecks", CVPR 2018, arXiv 1801.04381.

Convolutions have the names that timm gives them. All activations and the depthwise weights keep 8 bits, so a precision
sets only the bits of the pointwise weights, which are nine tenths of all.
"""

from collections.abc import Callable
from typing import Final

from bitfleet.protocol.model.architecture import INPUT
from bitfleet.protocol.networks.pretrained import InferenceCost, Likeness, PretrainedNetwork, Source, TrainingCost
from bitfleet.protocol.networks.spec import Builder, Family, Options, register, scaled

STEM_CHANNELS: Final = 32
FIRST_CHANNELS: Final = 16
STAGES: Final = ((24, 2, 2), (32, 3, 2), (64, 4, 2), (96, 3, 1))
"""Channels at full width, number of blocks, and stride of the first block."""
EXPANSION: Final = 6


def layers_with_layout(builder: Builder, options: Options, scaled: Callable[[int, float], int] = scaled) -> str:
    width = options.width
    x = builder.conv("conv_stem", INPUT, scaled(STEM_CHANNELS, width), 3, 2, relu6=True, wide=True, pinned=True)
    x = _depthwise(builder, x, "blocks.0.0", 1)
    x = builder.conv("blocks.0.0.conv_pw", x, scaled(FIRST_CHANNELS, width), 1, relu=False, wide=True, pinned=True)
    for stage, (channels, blocks, stride) in enumerate(STAGES, start=1):
        for block in range(blocks):
            name = f"blocks.{stage}.{block}"
            stream = f"stream{stage}"
            y = _expanded(builder, x, name, 1 if block else stride)
            y = builder.conv(f"{name}.conv_pwl", y, scaled(channels, width), 1, relu=False, scale=stream, wide=True)
            x = builder.add(f"{name}.add", y, x, scale=stream, relu=False) if block else y
    what = _expanded(builder, x, f"blocks.{len(STAGES) + 1}.0", 2)
    return builder.features(what, builder.layout(x, width))


def _expanded(builder: Builder, x: str, block: str, stride: int) -> str:
    """The wide part of a block: a pointwise expansion and a depthwise convolution."""
    channels = EXPANSION * builder.shape(x)[0]
    y = builder.conv(f"{block}.conv_pw", x, channels, 1, relu6=True, wide=True)
    return _depthwise(builder, y, block, stride)


def _depthwise(builder: Builder, x: str, block: str, stride: int) -> str:
    channels = builder.shape(x)[0]
    return builder.conv(f"{block}.conv_dw", x, channels, 3, stride, depthwise=True, relu6=True, wide=True, pinned=True)


mobilenetv2_layout: Final = register(Family("mobilenetv2-layout", layers_with_layout))
"""MobileNetV2 up to its first activation at 1/32 of the picture's size, with features that suit a solved classifier.

That activation tells what is in the picture, and the last block at 1/16 of the size tells where.
"""

_WEIGHTS: Final = Source(
    "timm/mobilenetv2_100.ra_in1k",
    commit="5afa12513b048c79b9147a5d210e9bdc50035481",
    sha256="55ea4fb3a96010b933710ebf44fc965b070d5cd054d3f35e44f2d1320b4a714e",
    licence="apache-2.0",
    config={
        "architecture": "mobilenetv2_100",
        "input_size": (3, 224, 224),
        "crop_pct": 0.875,
        "mean": (0.485, 0.456, 0.406),
        "std": (0.229, 0.224, 0.225),
    },
    megabytes=14,
)
"""Trained on ImageNet by R. Wightman."""

_INFERENCE_COST: Final = InferenceCost(
    per_multiply_add={"cortex-a53": 2.6, "cortex-a72": 2.4, "cortex-a76": 1.9, "cortex-a78": 1.9, "": 2.2},
    speed_ups={"avx2": 1.66, "avx512": 1.66, "avx512-vnni": 1.3, "neon": 1.29, "neon-dot": 1.65, "": 1.0},
    floats={"neon": 1.4, "neon-dot": 2.8, "": 1.35},
    times={"avx2": {(4, 8): 0.9}, "avx512": {(4, 8): 0.9}, "": {}},
    per_weight=5.0,  # fitted to its two lower rungs on an AMD EPYC
)
"""Measured with AVX2, predicted for ARM, and assumed for AVX-512."""

MOBILENET_V2: Final = PretrainedNetwork(
    name="mobilenetv2",
    title="MobileNetV2",
    family=mobilenetv2_layout,
    whole_families=(),
    sources=(_WEIGHTS,),
    imported="mobilenetv2-layout:width=1,input=3x128x128,classes=1000,zero=114",
    pixels=128,
    # Four bits save over a third of the file but little time, and cost 1.5 points of validation accuracy, fine-tuned.
    ladder=(("W8A8", 128), ("W8A8", 96), ("W4A8", 64)),
    inference_cost=_INFERENCE_COST,
    # For a trail camera and a cat flap, noise moves features by up to 0.001, and another class by over 0.002.
    likeness=Likeness(at_eight_bits=0.0015, with_narrow_activations=0.0015),
    training_cost=TrainingCost(per_multiply_add=3.0, fixed_share=0.12, inferences=8.0),
)
