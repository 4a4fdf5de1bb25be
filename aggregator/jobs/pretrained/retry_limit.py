"""Limit and explain the retries of the hub's client (https://huggingface.co/docs/hub/rate-limits).

The client sleeps for as long as a server asks, and has neither a setting nor a callback for that. It does log each
failure and each wait beforehand, so a filter on its logger can count the waits, and raise to prevent one.
"""

import logging
import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from bitfleet.common.number_formats import span

MAX_WAIT_S: Final = 330.0
"""For all requests of one file. The hub counts requests over five minutes."""
_CLIENT_LOGGER: Final = "huggingface_hub.utils._http"
_ERROR_STATUS: Final = re.compile(r"HTTP Error (\d+) thrown while requesting ")
_CONNECTION_ERROR: Final = re.compile(r"'.*' thrown while requesting ", re.DOTALL)
_WAIT: Final = re.compile(r"(?:Rate limited\. Waiting|Retrying in) ([\d.e+]+)s")

log = logging.getLogger("bitfleet.aggregator")


class WaitTooLong(Exception):
    """The next wait would exceed the limit. `status` is 0 if the hub has not responded."""

    def __init__(self, status: int, wait_s: float) -> None:
        super().__init__("no response")
        self.status = status
        self.wait_s = wait_s


class RetryLimit(logging.Filter):
    """The time that the client may still wait in this thread."""

    def __init__(self) -> None:
        super().__init__()
        self._thread = threading.get_ident()
        self._left_s = MAX_WAIT_S
        self._status = 0
        self._hub_has_responded = False

    @contextmanager
    def applied(self, *, hub_has_responded: bool = False) -> Iterator[None]:
        """Make the client raise WaitTooLong at the limit.

        Connection errors are retried only once the hub has responded, so a machine without internet fails immediately.
        """
        self._hub_has_responded |= hub_has_responded
        logger = logging.getLogger(_CLIENT_LOGGER)
        level = logger.level
        logger.setLevel(logging.WARNING)
        logger.addFilter(self)
        try:
            yield
        finally:
            logger.removeFilter(self)
            logger.setLevel(level)

    def filter(self, record: logging.LogRecord) -> bool:
        if threading.get_ident() != self._thread:
            return True
        message = record.getMessage()
        if status := _ERROR_STATUS.match(message):
            self._status = int(status[1])
            self._hub_has_responded = True
        elif _CONNECTION_ERROR.match(message):
            self._on_connection_error(sys.exception())
        elif wait := _WAIT.match(message):
            self._before_wait(float(wait[1]))
        return record.levelno > logging.WARNING

    def _on_connection_error(self, error: BaseException | None) -> None:
        if error is not None and not self._hub_has_responded:
            raise error
        self._status = 0

    def _before_wait(self, wait_s: float) -> None:
        if wait_s > self._left_s:
            raise WaitTooLong(self._status, wait_s)
        self._left_s -= wait_s
        reason = f"is busy (status {self._status})" if self._status else "does not respond"
        log.warning("the hub %s: trying again in %s", reason, span(wait_s))
