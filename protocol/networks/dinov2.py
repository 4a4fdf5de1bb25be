"""DINOv2-small, the pretrained network for animals, plants and objects, on boards that can afford it.

M. Oquab et al., "DINOv2: Learning Robust Visual Features without Supervision", TMLR 2024, arXiv 2304.07193.
"""

from typing import Final

from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.networks.pretrained import InferenceCost, Likeness, PretrainedNetwork, Source
from bitfleet.protocol.networks.spec import Builder, Family, Options, register, scaled

CHANNELS: Final = 384
PATCH: Final = 14


def _backbone(builder: Builder, options: Options) -> str:
    if any(side % PATCH for side in options.input_shape[1:]):
        raise Unsupported(f"dinov2 input {options.input_shape}: expected sides that are multiples of {PATCH} pixels")
    if options.nested:
        raise Unsupported("dinov2 has only 8-bit weights: expected no nested codes")
    return builder.transformer(scaled(CHANNELS, options.width), PATCH)


_WEIGHTS: Final = Source(
    "facebook/dinov2-small",
    commit="ed25f3a31f01632728cabb09d1542f84ab7b0056",
    sha256="ae1e99fcefd534ed978cdeb8326f08030c96e28b7a81ffcbc98a857c84d14be1",
    licence="apache-2.0",
    config={
        "architecture": "dinov2",
        "input_size": (3, 224, 224),
        "crop_mode": "squash",
        "mean": (0.485, 0.456, 0.406),
        "std": (0.229, 0.224, 0.225),
    },
    megabytes=88,
)

DINOV2: Final = PretrainedNetwork(
    name="dinov2",
    title="DINOv2",
    family=register(Family("dinov2", _backbone, input_shape=(3, 224, 224), normalised=False)),
    whole_families=(),
    sources=(_WEIGHTS,),
    imported="dinov2:width=1,input=3x224x224,classes=1000",
    pixels=224,
    # At 112 pixels, it is no more accurate than ResNet18.
    ladder=(("W8A8", 224), ("W8A8", 168)),
    # Measured on x86, and assumed for ARM. Dot products do not speed up attention, which is computed in floats.
    inference_cost=InferenceCost(
        per_multiply_add={"cortex-a76": 1.6, "cortex-a78": 1.6, "": 1.2},
        speed_ups={"": 1.0},
        floats={"": 1.0},
        times={"": {}},
    ),
    # For a trail camera and a cat flap, noise moves features by up to 0.045, and another class by over 0.07.
    likeness=Likeness(at_eight_bits=0.05, with_narrow_activations=0.05),
    training_cost=None,
    # It puts unrelated photographs as far away as noise, and other cameras further than convolutional networks do.
    noise_share=0.75,
)
