"""Warns of a budget that the board may not keep. Only the board's family is known before it boots."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from bitfleet.common.terminal import say
from bitfleet.edge.settings.config import parse_config
from bitfleet.edge.system.power.bootloader import SETTING
from bitfleet.edge.system.power.policy import OFF_W
from bitfleet.edge.system.power.supply import shortfall
from bitfleet.protocol.costs.boards import board_of


@dataclass(frozen=True, slots=True)
class Family:
    """Boards, from the lowest idle power to the highest, and how to make them sleep."""

    boards: tuple[str, ...]
    remedy: str


RASPBERRY_PI: Final = Family(
    ("Raspberry Pi Zero 2 W", "Raspberry Pi 3", "Raspberry Pi 4", "Raspberry Pi 5"),
    "switch the board off between wakes: --sleep 600, or sleep_s in --settings",
)
JETSON: Final = Family(
    ("Jetson Orin Nano", "Jetson AGX Orin"), "switch the board off between wakes, and start 'run --once' by a timer"
)


def warn(settings: Mapping[str, Any], family: Family = RASPBERRY_PI) -> None:
    """Name the most frugal board that exceeds the budget. Raises ConfigError."""
    config = parse_config(settings)
    off_w = (config.off_w or OFF_W) if config.sleep_s else None
    for name in family.boards:
        board = board_of(name, config.idle_w)
        short = shortfall(config.own_budget, board, "it", off_w=off_w, wake_j=config.wake_j, remedy=family.remedy)
        if short:
            say(f"on a {name} or a larger board, {short}", label="warning", style="yellow", stderr=True)
            break
    if config.depends_on_bootloader:
        note = f"a Pi 5 will set {SETTING}=1 in its bootloader if that is safe; other boards need sleep_command"
        say(note, label="note", stderr=True)
    if config.sleep_s:
        say("use an always-on supply: most power banks switch off under a sleeping board", label="note", stderr=True)
