"""Makes the packaged agent and its libraries importable in a Jetson's Python, after what pip has installed there.

A build of ONNX Runtime for the GPU also takes precedence in the agent, whose own libraries come first on its path.
"""

# ruff: noqa: INP001 (a module of its own once it is installed)

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

ADDED = __file__.rpartition("/")[0]


class RuntimeFinder:
    """Prefers an ONNX Runtime that pip has installed."""

    @staticmethod
    def find_spec(name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        found = PathFinder.find_spec(name, [ADDED]) if name == "onnxruntime" else None
        return found if found and found.origin else None  # pip may have left an empty folder


sys.path.append("/usr/lib/bitfleet-edge/slot/site")
sys.meta_path.insert(0, RuntimeFinder)
