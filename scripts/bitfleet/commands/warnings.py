"""Show what the Python API logs, while a command calls it."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from bitfleet.common.terminal import say


class _Warnings(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        say(record.getMessage(), label="warning", style="yellow", stderr=True)


@contextmanager
def warnings_shown() -> Iterator[None]:
    log = logging.getLogger("bitfleet")
    handler = _Warnings(logging.WARNING)
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)
