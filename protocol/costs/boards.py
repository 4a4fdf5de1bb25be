"""Power and speed of known boards, used to estimate energy on devices without a meter.

    energy = CPU time × power of one busy core

This power is in addition to the board's idle power. Unless one busy core was measured, it is the difference between
full load and idle, divided by the number of cores, although the first core to wake draws more than its share. The
figures are published measurements of the whole board, without a display or USB devices.

Speeds are ncnn's for an int8 ResNet18 on one thread (github.com/Tencent/ncnn, benchmark/README.md). ONNX Runtime, for
which no such figures are published, is assumed to be as fast. `protocol.costs.cost_model` adds what our kernels gain,
and what a multiply-add costs in other networks.
"""

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

_RESNET18_MULTIPLY_ADDS: Final = 1.814e9


@dataclass(frozen=True, slots=True)
class Board:
    """Power and speed of one core.

    Attributes:
        core_w: the power that one busy core adds to an idle board, in watts.
        within: the true power is within this factor of `core_w`.
        multiply_adds_per_s: 8-bit throughput over a whole network; used only until the device has measured a model.
        idle_w: the power of the whole board while it is awake and does nothing, in watts.
        core: the design of an ARM core, or an empty string.
    """

    core_w: float
    within: float
    multiply_adds_per_s: float
    idle_w: float
    core: str = ""

    def time_ms(self, multiply_adds: int) -> float:
        """Predict the time of an 8-bit ResNet without our kernels."""
        return 1e3 * multiply_adds / self.multiply_adds_per_s


def _measured(idle_w: float, busy_w: float, resnet18_ms: float, core: str) -> Board:
    """Derive per-core figures from measurements of a four-core board."""
    return Board((busy_w - idle_w) / 4, 1.5, _speed(resnet18_ms), idle_w, core)


def _orin(idle_w: float, resnet18_ms: float) -> Board:
    """All Orins have the same core. NVIDIA's developer forum, topic 323456, has 15.2 W for a CPU of 8 or 12 of them."""
    return Board(1.3, 3.0, _speed(resnet18_ms), idle_w, "cortex-a78")


def _speed(resnet18_ms: float) -> float:
    return _RESNET18_MULTIPLY_ADDS / (resnet18_ms / 1000)


_PI_4: Final = _measured(2.7, 6.4, 158, "cortex-a72")
_PI_5: Final = Board(2.2, 1.5, _speed(36.4), 3.1, "cortex-a76")
BOARDS: Final = {
    # J. Aufranc, "A deep dive into Raspberry Pi Zero 2 W's power consumption", 2021; busy: A. Jacobs, 2021
    "Raspberry Pi Zero 2": _measured(0.6, 2.6, 479, "cortex-a53"),
    # J. Geerling, "Power Consumption Benchmarks", Raspberry Pi Dramble, as quoted elsewhere; `stress --cpu 4`
    "Raspberry Pi 3 Model B Plus": _measured(1.9, 5.1, 313, "cortex-a53"),
    "Raspberry Pi 3": _measured(1.4, 3.7, 365, "cortex-a53"),  # the time of a 3 B+, at 1.2 GHz instead of 1.4
    "Raspberry Pi 4": _PI_4,
    "Raspberry Pi Compute Module 4": _PI_4,
    # Idle: J. Geerling, sbc-reviews, number 60. One core: github.com/manunicholasjacob/edge-breakeven-speedup, data/v2,
    # for ResNet18 in ONNX Runtime, converted from the power chip to the whole board.
    "Raspberry Pi 5": _PI_5,
    "Raspberry Pi Compute Module 5": _PI_5,
    # Idle: github.com/ID-Robots/clawbox, pull request 277, a vendor's figure for a Nano with carrier board and SSD.
    # An NX module alone takes 4.6 W (ARK Electronics, ark_jetson_kernel, docs/power.md); an AGX is assumed to take that
    # much more. An NX is assumed to be as fast as a Nano.
    "Orin Nano": _orin(7.0, 50.9),
    "Orin NX": _orin(7.0, 50.9),
    "AGX Orin": _orin(11.6, 55.6),
}
"""Keys are parts of the model name in the device tree. The first match wins."""
SHORT_NAMES: Final = {
    "pi-zero-2": ("Raspberry Pi Zero 2", "neon"),
    "pi3": ("Raspberry Pi 3", "neon"),
    "pi3b+": ("Raspberry Pi 3 Model B Plus", "neon"),
    "pi4": ("Raspberry Pi 4", "neon"),
    "pi5": ("Raspberry Pi 5", "neon-dot"),
    "orin-nano": ("Orin Nano", "neon-dot"),
    "orin-nx": ("Orin NX", "neon-dot"),
    "agx-orin": ("AGX Orin", "neon-dot"),
}
"""What users type for a board, with its key in `BOARDS` and the kernels of its processor."""
OTHER_ARM: Final = Board(1.0, 3.0, _PI_4.multiply_adds_per_s, 3.0, _PI_4.core)
"""An unknown ARM board is assumed to resemble a Raspberry Pi 4."""
OTHER: Final = Board(8.0, 3.0, 40e9, 10.0)
"""A typical PC, assumed to idle like a small desktop. One core draws 5 W in a laptop and 20 W in a workstation."""


@lru_cache(maxsize=256)
def board_of(processor: str, idle_w: float = 0.0) -> Board:
    """Look up a board by the name that the device reports (`Birth.processor`). Its owner may have stated `idle_w`."""
    if idle_w:
        return replace(board_of(processor), idle_w=idle_w)
    known = next((board for name, board in BOARDS.items() if name in processor), None)
    if known is not None:
        return known
    if "Thor" in processor:  # we have no figures for it, and this is the closest board
        return BOARDS["AGX Orin"]
    is_arm = processor.startswith(("aarch64", "arm", "Raspberry", "NVIDIA", "Jetson"))
    return OTHER_ARM if is_arm else OTHER


def idle_watts(processor: str) -> float:
    """Return a board's idle power without a camera or display: published if it is in `BOARDS`, otherwise assumed."""
    return board_of(processor).idle_w
