"""What the camera and the agent tell each other, through files. The status is passed on, so it has no answers."""

import json
import os
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.storage.files import CAMERA_FOLDER
from bitfleet.protocol.stored import from_stored

REFRESH_S: Final = 60.0
"""The file is touched this often. The number of waiting pictures is updated only then, to hide when visits begin."""
STALE_S: Final = 2.5 * REFRESH_S
MAX_FRAME_MJ: Final = 1e7
"""A larger figure is damaged."""


@dataclass(frozen=True, slots=True)
class Status:
    """The state of a running camera.

    Attributes:
        page: the address of its page, without the key.
        waiting: how many pictures have no label yet.
        label_changes: changes whenever the owner has labelled pictures.
        problem: what the owner has to fix, or an empty string.
        per_day: how many pictures a day it classifies, or would if it had no limit; 0 until that is known.
        frame_mj: what a look takes without the network; 0 until that is known.
    """

    page: str
    waiting: int = 0
    label_changes: int = 0
    problem: str = ""
    per_day: int = 0
    frame_mj: float = 0.0


def _file(state_dir: Path) -> Path:
    return state_dir / CAMERA_FOLDER / "status.json"


def _frame_file(state_dir: Path) -> Path:
    """A file of its own, since the agent that runs after a failed update may reject a status with unknown fields."""
    return state_dir / CAMERA_FOLDER / "frame-mj"


def _read_frame_mj(state_dir: Path) -> float:
    try:
        frame_mj = float(_frame_file(state_dir).read_bytes())
    except (OSError, ValueError):
        return 0.0
    return frame_mj if 0 < frame_mj < MAX_FRAME_MJ else 0.0


def write(state_dir: Path, status: Status) -> None:
    """Store the status. If it is unchanged or the disk is full, only its time is updated."""
    with suppress(OSError):
        if status.frame_mj != _read_frame_mj(state_dir):
            write_atomic(_frame_file(state_dir), str(status.frame_mj).encode())
        if status != read(state_dir):
            fields = asdict(status)
            del fields["frame_mj"]
            write_atomic(_file(state_dir), json.dumps(fields).encode())
    with suppress(OSError):
        os.utime(_file(state_dir))


def read(state_dir: Path) -> Status | None:
    """Return the last status, or None if the camera has never run or was stopped."""
    try:
        return from_stored(Status, json.loads(_file(state_dir).read_bytes()), frame_mj=_read_frame_mj(state_dir))
    except (OSError, ValueError, TypeError):
        return None


def written_at(state_dir: Path) -> float:
    """Return a time that changes for as long as the camera runs. Compare it only for equality: clocks jump."""
    try:
        return _file(state_dir).stat().st_mtime
    except OSError:
        return 0.0


def clear(state_dir: Path) -> None:
    with suppress(OSError):
        _file(state_dir).unlink()


def _pace_file(state_dir: Path) -> Path:
    return state_dir / CAMERA_FOLDER / "most-per-day"


def read_pace(state_dir: Path) -> int:
    """Return `most_per_day` of the last offer, which the agent only echoes. The camera follows the credit."""
    try:
        return min(max(0, int(_pace_file(state_dir).read_bytes())), 1 << 40)
    except (OSError, ValueError):
        return 0


def write_pace(state_dir: Path, most_per_day: int) -> bool:
    """Store the limit, and return whether it has changed. Raises OSError."""
    if most_per_day == read_pace(state_dir):
        return False
    _pace_file(state_dir).parent.mkdir(exist_ok=True)
    write_atomic(_pace_file(state_dir), str(most_per_day).encode())
    return True
