"""The C library's heap, which keeps the memory of large arrays after they are freed."""

import ctypes
import os
from typing import Final

_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_LARGE_BYTES: Final = 1 << 20


def keep_small() -> None:
    """Give large blocks their own mappings, which go back to the system when freed, and let threads share one heap.

    This costs page faults. It does nothing without glibc's mallopt(3), or if glibc's own tunable is set.
    """
    if "glibc.malloc.mmap_threshold" in os.environ.get("GLIBC_TUNABLES", ""):
        return
    if (option := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        option(_M_MMAP_THRESHOLD, _LARGE_BYTES)
        option(_M_ARENA_MAX, 1)


def release_memory() -> None:
    """Return freed memory to the system: the C library keeps 90 MB after a model of 6-bit weights was unpacked.

    Only glibc has malloc_trim(3).
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)
