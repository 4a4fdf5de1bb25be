"""Find a MobileNetV2 in a checkpoint, whether timm or torchvision has named its layers."""

import re
from typing import Final

from bitfleet.export.foreign.found import Arrays
from bitfleet.export.foreign.names import Named, _preference, plain
from bitfleet.protocol.networks.mobilenet import STAGES

_LANDMARK: Final = re.compile(r"(?<![^./])(blocks\.1\.0\.conv_pwl\.weight|2\.conv\.3\.running_var)$")
"""In timm's names, and in those of torchvision's `features`, which other models take over under any name."""
_FIRST_BLOCK: Final = {"0.0": "conv_dw", "0.1": "bn1", "1": "conv_pw", "2": "bn2"}
_LATER_BLOCK: Final = {"0.0": "conv_pw", "0.1": "bn1", "1.0": "conv_dw", "1.1": "bn2", "2": "conv_pwl", "3": "bn3"}


def find_mobilenet(arrays: Arrays) -> Named | None:
    """Return its arrays under timm's names, or None if the file has no such network."""
    named = plain(arrays)
    places = [name[: found.start()] for name in named if (found := _LANDMARK.search(name))]
    if not places:
        return None
    place = min(places, key=_preference)
    modules = _timm_modules()
    renamed = {}
    for name, values in named.items():
        if name.startswith(place):
            module, _, tensor = name.removeprefix(place).rpartition(".")
            renamed[f"{modules.get(module, module)}.{tensor}"] = values
    return renamed


def _timm_modules() -> dict[str, str]:
    """Map torchvision's modules to timm's, up to the block in which we cut the network."""
    lengths = (1, *(blocks for _, blocks, _ in STAGES), 1)
    blocks = (f"blocks.{stage}.{block}" for stage, length in enumerate(lengths) for block in range(length))
    modules = {"0.0": "conv_stem", "0.1": "bn1"}
    for number, block in enumerate(blocks, 1):
        parts = _FIRST_BLOCK if number == 1 else _LATER_BLOCK
        modules |= {f"{number}.conv.{old}": f"{block}.{new}" for old, new in parts.items()}
    return modules
