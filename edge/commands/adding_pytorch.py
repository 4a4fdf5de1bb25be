"""Says how PyTorch is added to this kind of installation, or that it cannot be."""

import os
import sys
from contextlib import suppress
from pathlib import Path
from shlex import quote
from typing import Final

from bitfleet.common.entry import _installer
from bitfleet.common.installation import is_container_image

TEGRA_RELEASE: Final = Path("/etc/nv_tegra_release")
JETSON_PREFIX: Final = "/opt/bitfleet"


def how_to_add_pytorch(requirement: str, *, for_cuda: bool) -> str:
    if "BITFLEET_LAUNCHER" in os.environ or is_container_image():
        return "cards, the Debian package and containers cannot use PyTorch: remove the setting"
    if for_cuda and _is_jetpack_6():
        return "JetPack 6 has no PyTorch with CUDA for the agent's Python: build it from source, or remove the setting"
    install = f"sudo {JETSON_PREFIX}/bin/pip install" if sys.prefix == JETSON_PREFIX else _installer()
    return f"restart the agent after running: {install} --upgrade {quote(requirement)}"


def _is_jetpack_6() -> bool:
    with suppress(OSError):
        return TEGRA_RELEASE.read_bytes().startswith(b"# R36 ")
    return False
