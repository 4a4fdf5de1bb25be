"""The user's cache of slow results that every new fleet and every `learn` needs, such as quantized networks.

It only saves time: a damaged entry is computed again, and a folder that cannot be used is ignored. Programs may share
it without a lock, because entries are replaced atomically.
"""

import os
import platform
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet import aggregator, export, protocol
from bitfleet.common.files.cache import NETWORKS, Area, optional_folder
from bitfleet.common.installation import installed_version
from bitfleet.export.cache_folder import read_entry, source_digest, write_entry

MAX_BYTES: Final = 400_000_000
"""Enough for the rungs of the default network, of 30 MB each, and most of an earlier version."""
_MAX_ENTRY_BYTES: Final = 80_000_000
"""A transformer's rungs are larger. They take no time to make, and would displace those that do."""


def key_of(*inputs: str | bytes | memoryview) -> str:
    """Hash all inputs of a result, together with the code and the processor, which may round differently."""
    whole = sha256(_maker().encode())
    for each in inputs:
        whole.update(sha256(each.encode() if isinstance(each, str) else each).digest())
    return whole.hexdigest()


@dataclass(frozen=True)
class CachedResults:
    """An area of the cache with a file for each result, and a limit on its size."""

    area: Area
    max_bytes: int

    def get(self, key: str) -> bytes | None:
        folder = optional_folder(self.area)
        found = None if folder is None else read_entry(folder, key)
        if folder is not None and found is not None:
            with suppress(OSError):
                os.utime(folder / key)
        return found

    def put(self, key: str, result: bytes) -> None:
        if self.has_room_for(len(result)) and (folder := optional_folder(self.area)) is not None:
            with suppress(OSError):
                _make_room(folder.iterdir(), len(result), self.max_bytes)
                write_entry(folder, key, result)

    def has_room_for(self, entry_bytes: int) -> bool:
        return entry_bytes <= _MAX_ENTRY_BYTES


def read_cached(key: str) -> bytes | None:
    return CachedResults(NETWORKS, MAX_BYTES).get(key)


def store(key: str, result: bytes) -> None:
    CachedResults(NETWORKS, MAX_BYTES).put(key, result)


def cached(
    key: str, compute: Callable[[], bytes], *, refresh: bool = False, is_lasting: Callable[[bytes], bool] = bool
) -> bytes:
    """Return a stored result, or else compute it, and store it if it `is_lasting`. `refresh` ignores a stored one."""
    if not refresh and (found := read_cached(key)) is not None:
        return found
    result = compute()
    if is_lasting(result):
        store(key, result)
    return result


def _make_room(files: Iterable[Path], needed_bytes: int, max_bytes: int) -> None:
    """Delete the files that were used longest ago, until a new one fits."""
    statuses = {}
    for file in files:
        with suppress(FileNotFoundError):  # another program has just deleted or renamed it
            statuses[file] = file.stat()
    total_bytes = needed_bytes
    for file in sorted(statuses, key=lambda each: -statuses[each].st_mtime_ns):
        total_bytes += statuses[file].st_size
        if total_bytes > max_bytes:
            file.unlink(missing_ok=True)


@cache
def _maker() -> str:
    instructions = np.show_config(mode="dicts").get("SIMD Extensions")
    code = source_digest(aggregator, export, protocol)
    return f"{installed_version()} {code} {np.__version__} {platform.machine()} {instructions}"
