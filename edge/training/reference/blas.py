"""Makes Debian's PyTorch on ARM compute convolutions with OpenBLAS.

Debian builds oneDNN without Arm's Compute Library. It then uses its reference loop, which is predicted to be 2 to 5
times slower than OpenBLAS on a Cortex-A72. On x86, oneDNN is the faster of the two.
"""

import platform
from pathlib import Path
from typing import Final

import torch

DEBIAN_OPENBLAS: Final = "/openblas-pthread/"
"""The folder of `libopenblas0-pthread`. NumPy's wheels load an OpenBLAS of their own, which PyTorch does not use."""


def prefer_openblas(maps: Path = Path("/proc/self/maps")) -> None:
    """Turn oneDNN off for this process if it has only its reference loop and PyTorch has loaded OpenBLAS."""
    if platform.machine() != "aarch64" or torch.ops.mkldnn._is_mkldnn_acl_supported():  # noqa: SLF001
        return
    if maps.exists() and DEBIAN_OPENBLAS in maps.read_text(encoding="utf-8", errors="replace"):
        torch.backends.mkldnn.enabled = False  # type: ignore[assignment]
