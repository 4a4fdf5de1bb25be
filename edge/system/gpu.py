"""Whether the machine has an NVIDIA GPU, judged by the files of its driver."""

from pathlib import Path
from typing import Final

_SIGNS: Final = ("etc/nv_tegra_release", "dev/nvgpu", "dev/nvhost-gpu", "dev/nvidia0")
"""JetPack's release file, the devices of a Jetson's own GPU, and the first device of any other."""


def has_nvidia_gpu(root: Path = Path("/")) -> bool:
    return any((root / sign).exists() for sign in _SIGNS)
