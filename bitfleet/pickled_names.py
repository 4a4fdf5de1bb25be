"""Lets users' pickles load. A pickle names the module of each class, and some of those have moved since.

Python imports such a name in two steps: it looks the whole name up in `sys.modules`, and then imports its first part.
"""

import sys
from collections.abc import Collection, Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

_BLOCKS: Final = {"Block", "Row", "Stages"}
_LAYERS: Final = {"Add", "Quantize", "QuantizeSums", "RootsAndLayout", "ShiftedPReLU"}
MOVED: Final = {
    "bitfleet._torch_blocks": ("bitfleet.torch_module", _BLOCKS),
    "bitfleet.torch_blocks": ("bitfleet.torch_module", _BLOCKS),
    "bitfleet._torch_layers": ("bitfleet.torch_module", _LAYERS),
    "bitfleet.torch_layers": ("bitfleet.torch_module", _LAYERS),
    "bitfleet._torch_module": ("bitfleet.torch_module", {"TorchClassifier", "_Row", "_fold_earlier_state"}),
    "edge.training.reference._module": ("bitfleet.edge.training.reference.module", {"TorchClassifier"}),
    "protocol.classifier._linear": ("bitfleet.protocol.classifier.linear", {"Counts"}),
    "protocol.model.precision": ("bitfleet.protocol.model.precision", {"Precision"}),
}
"""For each module that stored pickles name: where it is now, and what they take from it."""
_NEEDED_AFTER: Final = ("torch", "bitfleet.evaluation")
"""Every such pickle has imported one of these before it names `edge` or `protocol`."""


class _FirstParts:
    """Finds an empty `edge` or `protocol`. It comes after Python's own finders, so a user's file of that name wins."""

    @staticmethod
    def find_spec(name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        if name in {"edge", "protocol"} and any(module in sys.modules for module in _NEEDED_AFTER):
            return ModuleSpec(name, None, is_package=True)
        return None


def resolve_pickled_names() -> None:
    """Nothing is imported until a pickle asks for it."""
    for stored, (current, names) in MOVED.items():
        alias = ModuleType(stored)
        vars(alias)["__getattr__"] = partial(_look_up, current, names)
        sys.modules.setdefault(stored, alias)
    sys.meta_path.append(_FirstParts)


def _look_up(module: str, names: Collection[str], name: str) -> object:
    if name not in names:
        raise AttributeError(name)
    return getattr(import_module(module), name)
