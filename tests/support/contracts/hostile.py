"""Given hostile bytes, a decoder may only raise the protocol's errors, and use memory in proportion to the table."""

import tracemalloc
from collections.abc import Callable

from bitfleet.protocol.errors import RemoteProtocolError

MULTIPLE = 8
"""A decoder's peak memory, including its result, as a multiple of the float32 values that the shapes allow."""
SLACK_BYTES = 200_000
"""Extra memory that does not depend on the shapes: headers, tables of 2^14 words, errors."""


def survives(call: Callable[[], object]) -> object:
    """Return a decoder's result, or None if it rejects the input. Any other exception fails the test."""
    try:
        return call()
    except RemoteProtocolError:
        return None


def peak_bytes(call: Callable[[], object]) -> int:
    """Measure a decoder's peak memory, whether it accepts or rejects the input."""
    tracemalloc.start()
    try:
        survives(call)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def assert_bounded(call: Callable[[], object], values: int) -> None:
    """Check that a decoder of `values` float32 takes no more than a few times their memory."""
    peak = peak_bytes(call)
    allowed = MULTIPLE * 4 * values + SLACK_BYTES
    assert peak <= allowed, f"{peak} bytes for {values} values: expected at most {allowed}"
