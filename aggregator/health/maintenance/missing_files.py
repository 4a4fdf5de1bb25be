"""Suspend rounds, repair and clean-up when most files in use are missing.

That is no worn card, but a disk that is not mounted, an unfinished copy, or a folder that is older than its database.
A repair would discard fine-tuned models whose files still exist elsewhere. Work resumes when all files are back, so
that nothing happens in the middle of a copy, or when the owner creates the file `REPAIR_ANYWAY`.
"""

import logging
from collections.abc import Collection
from pathlib import Path
from typing import Final

from bitfleet.aggregator.storage.blobs import Blobs
from bitfleet.aggregator.storage.identity import REPAIR_ANYWAY

FEWEST: Final = 2
"""One missing file is ordinary damage, also in a new fleet that has no other."""

log = logging.getLogger("bitfleet.aggregator")


def update_suspension(blobs: Blobs, in_use: Collection[str]) -> None:
    """Set `blobs.awaited` to the missing files if repair and clean-up must wait for them, and otherwise empty it."""
    missing = frozenset(digest for digest in in_use if not blobs.file(digest).exists())
    are_most_missing = len(missing) >= FEWEST and 2 * len(missing) > len(in_use)
    was_suspended = bool(blobs.awaited)
    must_wait = (are_most_missing or was_suspended) and not is_confirmed(blobs)
    blobs.awaited = missing if must_wait else frozenset()
    if not are_most_missing:
        _confirmation(blobs).unlink(missing_ok=True)  # it holds for one loss only
    if blobs.awaited and not was_suspended:
        blobs.damaged.update(missing)
        log.error("%s. %s", describe_loss(blobs), describe_remedy(blobs))
    if was_suspended and not blobs.awaited:
        log.info("learning and repairs resume")
        for digest in list(blobs.damaged):
            blobs.is_intact(digest)  # it may have come back since it was last read


def is_confirmed(blobs: Blobs) -> bool:
    return _confirmation(blobs).exists()


def describe_loss(blobs: Blobs) -> str:
    return f"Learning and repairs are suspended, because {blobs.folder} lacks files in use ({len(blobs.awaited):,})"


def describe_remedy(blobs: Blobs) -> str:
    return (
        "Mount their disk, or copy them back. If they are lost for good, restore a backup, or create the file"
        f" {_confirmation(blobs)}: the fleet then rebuilds what it can, and may lose its fine-tuning."
    )


def _confirmation(blobs: Blobs) -> Path:
    return blobs.folder.parent / REPAIR_ANYWAY
