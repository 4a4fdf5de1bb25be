"""Files that only pass between the agent and its trainer. They stay in memory if they fit, which spares the SD card."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from bitfleet.common.memory import usable_memory_bytes
from bitfleet.edge.storage.temporary import remove_abandoned, temporary_folder
from bitfleet.protocol.costs.training_memory import AGENT_BYTES

SHARED_MEMORY: Final = Path("/dev/shm")  # noqa: S108 (each use creates a private folder in it)
FREE_FACTOR: Final = 2
"""The files take at most half of the free space, because other programs use it too."""


def fit_in_memory(file_bytes: int, trainer_bytes: int) -> bool:
    return AGENT_BYTES + trainer_bytes + file_bytes <= usable_memory_bytes()


@contextmanager
def transient_folder(fallback: Path, file_bytes: int, trainer_bytes: int = 0) -> Iterator[Path]:
    """Yield a temporary folder in memory, or `fallback` if the files would not fit beside the trainer."""
    with ExitStack() as stack:
        folder = fallback
        with suppress(OSError):  # macOS has no such file system
            remove_abandoned(SHARED_MEMORY)  # a killed agent's files would count as used space
            has_space = FREE_FACTOR * file_bytes <= shutil.disk_usage(SHARED_MEMORY).free
            if has_space and fit_in_memory(file_bytes, trainer_bytes):
                folder = stack.enter_context(temporary_folder(SHARED_MEMORY))
        yield folder
