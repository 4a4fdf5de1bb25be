"""Disk space limits: the free space needed to open a round, and how much old data `retention` keeps."""

import logging
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

MB: Final = 1_000_000
KEEP_FREE_MB: Final = 200
"""Enough for over a hundred one-bit updates of a full ResNet18, or four copies of the model."""

log = logging.getLogger("bitfleet.aggregator")


@dataclass(frozen=True, slots=True)
class Keep:
    """Limits on old files: the number of rounds whose models are kept, and the total size in MB. 0 means no limit."""

    rounds: int = 20
    mb: int = 5000


class Space:
    """Monitors the free space on a folder's disk. No round is opened below `keep_free_mb`."""

    def __init__(self, folder: Path, keep_free_mb: int) -> None:
        self._folder = folder
        self._keep_free_mb = keep_free_mb
        self._warned = False

    @property
    def free_bytes(self) -> int:
        try:
            return shutil.disk_usage(self._folder).free
        except FileNotFoundError:  # the status must still be able to report the missing files
            return shutil.disk_usage(self._folder.parent).free

    @property
    def complaint(self) -> str:
        """A message about low disk space; empty if there is enough."""
        free_mb = self.free_bytes // MB
        if free_mb >= self._keep_free_mb:
            return ""
        limit = f"keep_free_mb = {self._keep_free_mb}"
        return f"the disk of {self._folder} has {free_mb} MB left, below {limit}: free up space"

    def is_short(self) -> bool:
        """Whether there is too little space for a round; logs when that changes."""
        complaint = self.complaint
        if bool(complaint) != self._warned:
            self._warned = bool(complaint)
            log.warning("%s", f"cannot open a round: {complaint}" if complaint else "disk space is sufficient again")
        return bool(complaint)
