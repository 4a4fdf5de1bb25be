"""Exponential back-off with full jitter, so that the devices of a fleet do not all reconnect at the same time.

M. Brooker, "Exponential Backoff and Jitter", AWS Architecture Blog, 2015: of the variants compared, full jitter puts
the least load on the server. Delay n is uniform in [0, min(cap, base·2ⁿ)].
"""

import random
from collections.abc import Iterator
from typing import Final

BASE_S: Final = 1.0
CAP_S: Final = 300.0
"""A longer pause would keep a device offline after the server is back."""
_MAX_DOUBLINGS: Final = 30


def delays_s(rng: random.Random, *, base_s: float = BASE_S, cap_s: float = CAP_S) -> Iterator[float]:
    """Yield the delay before each retry, forever."""
    attempt = 0
    while True:
        yield rng.uniform(0, min(cap_s, base_s * 2 ** min(attempt, _MAX_DOUBLINGS)))
        attempt += 1
