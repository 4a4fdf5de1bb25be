"""Finds the PyTorch that may train on this machine's GPU, without importing it."""

import os
import runpy
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from bitfleet.edge.system.board import has_nvidia_gpu

OWN_PYTHON: Final = Path("/opt/bitfleet-gpu/pytorch/bin/python")
"""`flash jetson --gpu` installs it with PyTorch, for the trainer's process alone. It outlives updates of the agent."""
NO_CUDA_BUILD: Final = "no PyTorch with CUDA is installed"


def gpu_python() -> str:
    """Return the Python that trains on the GPU."""
    return str(OWN_PYTHON) if OWN_PYTHON.exists() else sys.executable


def has_gpu_pytorch() -> bool:
    """Whether a GPU is worth a trial. Only a real step shows whether PyTorch has code for it."""
    return not gpu_obstacle()


def gpu_obstacle() -> str:
    """Say why no GPU can train here, or return an empty text."""
    if not has_nvidia_gpu():
        return "there is no NVIDIA GPU with a driver"
    if os.environ.get("CUDA_VISIBLE_DEVICES") in {"", "-1"}:
        return "CUDA_VISIBLE_DEVICES hides the GPU"
    return "" if OWN_PYTHON.exists() or _is_built_for_cuda() else NO_CUDA_BUILD


def _is_built_for_cuda() -> bool:
    """The version's number does not tell: many builds for the CPU lack the suffix `+cpu`."""
    spec = find_spec("torch")
    if spec is None or spec.origin is None:
        return False
    return bool(runpy.run_path(str(Path(spec.origin).with_name("version.py"))).get("cuda"))
