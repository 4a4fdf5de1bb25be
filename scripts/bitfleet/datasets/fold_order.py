"""The device's fold order (BF-240), in the work folder, where the trainer and the camera read it.

It is settled when days or objects are first found, so that no training picture becomes a validation picture later.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.protocol.wire.messages import FOLD_ORDERS

OFFERED_FILE: Final = "fold-order.offered"
FILE: Final = "fold-order"
FEW_GROUPS: Final = 3
"""A device that begins with more uses order 0. Objects that several devices have then stay in one fold."""


def offer(folder: Path, order: int) -> None:
    if order:
        folder.mkdir(parents=True, exist_ok=True)
        write_atomic(folder / OFFERED_FILE, b"%d" % order)


def order_for(folder: Path, groups: int) -> int:
    """Return the order for a device that has this many days or objects."""
    return _read(folder / FILE, _read(folder / OFFERED_FILE, 0) if groups <= FEW_GROUPS else 0)


def settle(folder: Path, groups: int) -> None:
    if (folder / OFFERED_FILE).exists():
        with suppress(OSError):  # a full disk must not fail the task
            write_atomic(folder / FILE, b"%d" % order_for(folder, groups))
            (folder / OFFERED_FILE).unlink()


def _read(path: Path, default: int) -> int:
    try:
        return int(path.read_bytes()) % FOLD_ORDERS
    except (OSError, ValueError):
        return default
