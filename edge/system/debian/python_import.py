"""Installed as `bitfleet.py` for the system's Python, where it replaces itself with the package of that name.

Nothing happens until a program imports it. The agent's libraries then come last on that program's path, so the system's
NumPy and Pillow stay in use, as picamera2 needs. It loads the packaged agent and never an update: the agent's user can
write to those, and must not choose what the owner's programs run.
"""

# ruff: noqa: INP001 (a module of its own once it is installed)

import json
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType

SLOT = Path(__file__).resolve().parents[2] / "bitfleet-edge" / "slot"
SITE = str(SLOT / "site")
DEBIANS = Path(__file__).resolve().parent
WANTED = json.loads((SLOT / "slot.json").read_bytes())["python"]

if f"{sys.version_info.major}.{sys.version_info.minor}" != WANTED:  # a Jetson's own Python could not run what follows
    raise ImportError(f"bitfleet's package is for Python {WANTED}: use {SLOT.with_name('python3')}")


class RuntimeFinder:
    """Prefers our ONNX Runtime to Debian's, which crashes on a Raspberry Pi 3 and 4."""

    @staticmethod
    def find_spec(name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        found = PathFinder.find_spec(name) if name == "onnxruntime" else None
        is_debians = found and found.origin and Path(found.origin).is_relative_to(DEBIANS)
        return PathFinder.find_spec(name, [SITE]) if is_debians else None


def load_package() -> None:
    spec = PathFinder.find_spec("bitfleet", [SITE])
    if spec is None or spec.loader is None:
        raise ImportError(f"{SITE} is incomplete: install the package bitfleet-edge again")
    sys.path.append(SITE)
    sys.meta_path.insert(0, RuntimeFinder)
    package = module_from_spec(spec)
    sys.modules["bitfleet"] = package
    spec.loader.exec_module(package)


load_package()
if __name__ == "__main__":
    from bitfleet.__main__ import main

    main()
