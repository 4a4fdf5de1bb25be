"""Limits numpy's matrix products to one thread."""

from contextlib import AbstractContextManager
from functools import cache

import numpy  # noqa: F401, ICN001 (loads the library that is to be found)
from threadpoolctl import ThreadpoolController


def one_thread() -> AbstractContextManager[object]:
    """Limit BLAS to one thread in a block: its spinning workers are twenty times slower on a shared machine."""
    return _libraries().limit(limits=1, user_api="blas")


@cache
def _libraries() -> ThreadpoolController:
    """Search the loaded libraries once, since that takes longer than running a small network."""
    return ThreadpoolController()
