"""The supported network families, and the spec strings that name a network.

A spec is `<family>:` and comma-separated values in fixed order: `width`, then `stem` if the family has one, `input`,
`classes`, and then any non-default options, such as `norm=group` and `codes=nested`. For example
`resnet18:width=0.25,stem=3x3,input=1x32x32,classes=10`.
"""

from bitfleet.protocol.networks.catalogue import DEFAULT_NETWORK, PRETRAINED, pretrained_named, pretrained_of
from bitfleet.protocol.networks.mobilenet import mobilenetv2_layout
from bitfleet.protocol.networks.resnet import binary18, resnet18, resnet18_8, resnet18_layout
from bitfleet.protocol.networks.sequential import cnn4, fedzip_cnn, mobile, mobile8, vgg_small
from bitfleet.protocol.networks.spec import FAMILIES, parse, variant, with_levels

__all__ = [
    "DEFAULT_NETWORK",
    "FAMILIES",
    "PRETRAINED",
    "binary18",
    "cnn4",
    "fedzip_cnn",
    "mobile",
    "mobile8",
    "mobilenetv2_layout",
    "parse",
    "pretrained_named",
    "pretrained_of",
    "resnet18",
    "resnet18_8",
    "resnet18_layout",
    "variant",
    "vgg_small",
    "with_levels",
]
