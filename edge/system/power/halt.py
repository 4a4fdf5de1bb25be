"""What switching off achieves on this board. Only root can find out, so the sleeper publishes it at each boot."""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.settings.config import Config
from bitfleet.edge.system.power.policy import OFF_W

FILE: Final = Path("/run/bitfleet-sleep/halt.json")
WASTEFUL_W: Final = 1.0
"""A board that draws more than this while asleep empties a large power bank in a few days."""


@dataclass(frozen=True, slots=True)
class Halt:
    """The board's power while it is off, unless it `stays_on`. `problem` tells the owner what to do about either."""

    off_w: float = OFF_W
    stays_on: bool = False
    problem: str = ""


def load() -> Halt | None:
    """Return None if the sleeper is not running. That of an older package has only the folder."""
    with suppress(OSError, ValueError, TypeError, KeyError):
        values = json.loads(FILE.read_bytes())
        return Halt(float(values["off_w"]), bool(values["stays_on"]), str(values["problem"]))
    return Halt() if FILE.parent.is_dir() else None


def save(path: Path, halt: Halt) -> None:
    with suppress(OSError):
        write_atomic(path, json.dumps(asdict(halt)).encode(), mode=0o644)


def problem(config: Config) -> str:
    """Say why sleeping saves little or nothing, or return an empty string."""
    if not config.sleep_s:
        return ""
    found = load() or Halt()
    if config.off_w > WASTEFUL_W and not found.problem:
        return f"it draws {config.off_w:g} W while asleep (off_w). Use an add-on that cuts the power"
    return found.problem
