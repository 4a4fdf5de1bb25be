"""The supported network families, and the spec strings that name a network.

A spec is `<family>:` and comma-separated values in fixed order: `width`, then `stem` if the family has one, `input`,
`classes`, and then any non-default options, such as `norm=group` and `codes=nested`. For example
`resnet18:width=0.25,stem=3x3,input=1x32x32,classes=10`.
"""

from collections.abc import Mapping
from typing import Final

from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.networks.dinov2 import DINOV2
from bitfleet.protocol.networks.mobilenet import MOBILENET_V2, mobilenetv2_layout
from bitfleet.protocol.networks.pretrained import PretrainedNetwork
from bitfleet.protocol.networks.resnet import RESNET18, binary18, resnet18, resnet18_8, resnet18_layout
from bitfleet.protocol.networks.sequential import cnn4, fedzip_cnn, mobile, mobile8, vgg_small
from bitfleet.protocol.networks.spec import FAMILIES, parse, variant, with_levels

DEFAULT_NETWORK: Final = RESNET18
PRETRAINED: Final[Mapping[str, PretrainedNetwork]] = {each.name: each for each in (RESNET18, MOBILENET_V2, DINOV2)}


def pretrained_named(name: str) -> PretrainedNetwork:
    """Look up a network by what a user typed, in which case, dashes and underscores do not matter.

    Raises:
        Unsupported: there is no such network.
    """
    found = PRETRAINED.get("".join(filter(str.isalnum, name.lower())))
    if found is None:
        raise Unsupported(f"network {name[:40]!r}: expected {' or '.join(PRETRAINED)}")
    return found


def pretrained_of(spec: str) -> PretrainedNetwork | None:
    """Return the pretrained network that an architecture is a variant of, if any."""
    return next((each for each in PRETRAINED.values() if each.has_spec(spec)), None)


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
