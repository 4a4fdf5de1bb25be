"""Which builds of PyTorch and ONNX Runtime run on which processor. pip may install wheels that do not.

Processors are recognised by `CPU implementer` and `CPU part` in /proc/cpuinfo; Arm's numbers are in each core's
Technical Reference Manual, MIDR_EL1. What runs was found by importing each build on an emulated processor
(`scripts/boards`) and in reports from boards (pytorch issues 132032, 146792, 176993; onnxruntime issues 23957, 24512).
"""

import re
from dataclasses import dataclass
from functools import cache
from importlib.metadata import distributions
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import Final

from bitfleet.common.installation import installed_version
from bitfleet.protocol.operators.library import BINARY, QUANTIZED

CPUINFO: Final = Path("/proc/cpuinfo")
_FIELD: Final = re.compile(r"CPU (implementer|part)\s*: (0x[0-9a-f]+)")


@dataclass(frozen=True, slots=True)
class Range:
    """Versions from `low` up to, but not including, `high`. `why` explains what is wrong with the others."""

    low: tuple[int, int]
    high: tuple[int, int]
    why: str

    def __contains__(self, version: str) -> bool:
        numbers = re.match(r"(\d+)\.(\d+)", version)
        return numbers is not None and self.low <= (int(numbers[1]), int(numbers[2])) < self.high

    def __str__(self) -> str:
        """Format the range as a pip version specifier."""
        return ">={}.{},<{}.{}".format(*self.low, *self.high)


@dataclass(frozen=True, slots=True)
class Processor:
    """A kind of processor core, boards that have it, and the versions of libraries that run on it."""

    name: str
    boards: str
    torch: Range
    onnxruntime: Range = Range(
        (1, 23),
        (1, 33),
        "older builds crash on ARMv8.0 with an illegal instruction, and later ones are untested",
    )


_ARMV8: Final = Range((2, 6), (2, 10), "from 2.10 on, its builds use instructions that this processor does not have")
_ARMV82: Final = Range((2, 6), (2, 11), "from 2.11 on, its wheels need gigabytes of CUDA libraries")
_ORIN: Final = Range((2, 15), (3, 0), "pip's builds run on this GPU only from 2.15 on, with JetPack 7")
_OTHER: Final = Range((2, 6), (3, 0), "the trainer needs 2.6")

OTHER: Final = Processor("another processor", "PCs and servers", _OTHER)
PROCESSORS: Final = {
    (0x41, 0xD03): Processor("Cortex-A53", "Raspberry Pi 3, Zero 2 W", _ARMV8),
    (0x41, 0xD07): Processor("Cortex-A57", "Jetson Nano, TX2", _ARMV8),
    (0x41, 0xD08): Processor("Cortex-A72", "Raspberry Pi 4", _ARMV8),
    (0x41, 0xD0B): Processor("Cortex-A76", "Raspberry Pi 5", _ARMV82),
    (0x41, 0xD42): Processor("Cortex-A78AE", "Jetson Orin", _ORIN),
    (0x4E, 0x004): Processor("Carmel", "Jetson Xavier", _ARMV82),
}
"""Keyed by CPU implementer and part number."""


def processor(cpuinfo: Path = CPUINFO) -> Processor:
    """This device's processor; `OTHER` if no builds are known to fail on it, as on x86-64."""
    try:
        values = dict(_FIELD.findall(cpuinfo.read_text(encoding="ascii", errors="replace")))
    except OSError:
        return OTHER
    return PROCESSORS.get((int(values.get("implementer", "0"), 16), int(values.get("part", "0"), 16)), OTHER)


def onnxruntime_builds() -> list[str]:
    """List the installed packages of ONNX Runtime. Its builds for accelerators have names of their own.

    Only those in the same folder as the first count. A Jetson keeps the CPU's build in another.
    """
    names = "onnxruntime-gpu", "onnxruntime-openvino", "onnxruntime"
    folders = {name: each.locate_file("") for name in names for each in islice(distributions(name=name), 1)}
    return [name for name, folder in folders.items() if folder == next(iter(folders.values()))]


@cache
def onnxruntime_version() -> str:
    builds = onnxruntime_builds()
    return installed_version(builds[0]) if builds else "not installed"


# --- Our own compiled kernels ---

COST_WITHOUT_KERNELS: Final = (
    "8-bit models take up to twice as long, fewer bits save no time, and training the whole network needs PyTorch"
)
"""See docs/development/kernels.md."""
_SLOW_INFERENCE: Final = "8-bit models take up to twice as long, and fewer bits save no time"
_COSTS: Final = {
    QUANTIZED: _SLOW_INFERENCE,
    BINARY: _SLOW_INFERENCE,  # the quantized kernels are only loaded together with these
    "bitfleet.edge.training.engine._kernels": "training the whole network needs PyTorch",
    "bitfleet.datasets._shrink": "reading a picture takes longer",
}
"""The same for each extension alone."""
HOW_TO_GET_KERNELS: Final = "install a released wheel, or run 'apt install gcc python3-dev' and install bitfleet again"


def cost_of_missing_kernels() -> str:
    """Return an empty string if the kernels are installed. Without a C compiler, pip leaves them all out."""
    costs = {cost for module, cost in _COSTS.items() if find_spec(module) is None}
    return COST_WITHOUT_KERNELS if len(costs) > 1 else "".join(costs)
