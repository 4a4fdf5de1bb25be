"""Makes a call to a library, sensor or disk fail once, with an unexpected exception."""

import pkgutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest


@contextmanager
def failing_once(call: str) -> Iterator[threading.Event]:
    """Make the first call of the function at this import path raise during the block, and then set the event."""
    real: Any = pkgutil.resolve_name(call)
    failed = threading.Event()

    def function(*arguments: Any, **named: Any) -> Any:
        if failed.is_set():
            return real(*arguments, **named)
        failed.set()
        raise RuntimeError("of a library")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(call, function)
        yield failed
