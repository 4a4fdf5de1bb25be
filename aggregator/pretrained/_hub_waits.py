"""Wait and try again when the hub is busy, or limits requests (https://huggingface.co/docs/hub/rate-limits)."""

import logging
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import Any, Final, TypeVar

from protocol.cli.number_formats import span

TOO_MANY: Final = 429
PASSING: Final = frozenset({TOO_MANY, 500, 502, 503, 504})
PAUSES_S: Final = (1.0, 2.0, 4.0)
"""Before each further try, unless the hub names a time."""
MOST_WAIT_S: Final = 330.0
"""For one request. The hub counts requests over five minutes."""
_RESET: Final = re.compile(r"\bt=(\d{1,9})")

T = TypeVar("T")
log = logging.getLogger("bitfleet.aggregator")


def with_retries(request: Callable[[], T], sleep: Callable[[float], object] = time.sleep) -> T:
    """Raises the request's last error if it lasts, or if the hub asks for too long a wait."""
    waited_s = 0.0
    for pause_s in PAUSES_S:
        try:
            return request()
        except Exception as error:
            if status_of(error) not in PASSING:
                raise
            asked_s = asked_wait_s(error)
            wait_s = max(asked_s, pause_s)
            if waited_s + wait_s > MOST_WAIT_S:
                raise
            if asked_s:
                log.warning("the hub is busy (status %d): trying again in %s", status_of(error), span(wait_s))
        sleep(wait_s)
        waited_s += wait_s
    return request()


def status_of(error: BaseException) -> int:
    """Return the HTTP status behind an error of the hub's client, or 0."""
    return int(getattr(_response_of(error), "status_code", 0))


def asked_wait_s(error: BaseException) -> float:
    """Return how long the hub has asked us to wait, or 0."""
    headers: Mapping[str, str] = getattr(_response_of(error), "headers", {})
    after = headers.get("Retry-After", "").strip()
    with suppress(ValueError, OverflowError):
        return float(after) if after.isdecimal() else max(0.0, parsedate_to_datetime(after).timestamp() - time.time())
    reset = _RESET.search(headers.get("RateLimit", "")) if status_of(error) == TOO_MANY else None
    return float(reset[1]) if reset else 0.0


def _response_of(error: BaseException) -> Any:
    """The client wraps some errors in its own."""
    response = getattr(error, "response", None)
    return getattr(error.__cause__, "response", None) if response is None else response
