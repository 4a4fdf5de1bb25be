"""What a network or TLS error means, and when to try again."""

import random
from collections.abc import Iterator
from typing import Final

from bitfleet.common.spelling import spell

JOIN: Final = spell("join --token TOKEN")
"""Used when the device's settings are unknown. `edge.connection.join.join_command` returns the full command."""
CLOCK: Final = "set the clock (timedatectl set-ntp true)"
UNKNOWN_AUTHORITY: Final = "it is certified by another authority"
REASONS: Final = (
    ("certificate is not yet valid", "this device's clock is behind", CLOCK),
    (
        "certificate has expired",
        "its certificate has expired, by this device's clock",
        f"{CLOCK}; otherwise check the server",
    ),
    (
        "unsuitable certificate purpose",
        "its certificate is not a server certificate",
        "the connection may be intercepted",
    ),
    (
        "certificate verify failed",
        UNKNOWN_AUTHORITY,
        f"another fleet, or an intercepted connection? check the address; {JOIN}",
    ),
    ("certificate revoked", "this device was revoked", f"to join again, with a new token: {JOIN}"),
    ("certificate expired", "this device's certificate has expired", f"the running agent renews it: {spell('run')}"),
    ("unknown ca", "the broker belongs to another fleet", f"check the address, or {JOIN}"),
    ("certificate required", "this device has no certificate", JOIN),
    ("bad certificate", "the broker does not accept this device's certificate yet", "is the broker's clock behind?"),
    ("wrong version number", "it does not use TLS", "for a fleet without TLS, use http:// and a new token"),
    (
        "network is unreachable",
        "this device has no network",
        "check the cable, or the Wi-Fi name and password",
    ),
    (
        "name resolution",
        "no name server responds to this device",
        "check its network connection, or use an IP address",
    ),
    ("name or service not known", "no host has that name", "check the spelling, or use its IP address"),
    ("no route to host", "no host responds at that address", "is the address correct, and the machine on?"),
    (
        "connection refused",
        "the host is up, but nothing listens on that port",
        "is the server running? is a firewall blocking it?",
    ),
)
"""Each row has a fragment of a network or TLS error message from either side, its meaning, and what to do."""


def explain(error: Exception) -> tuple[str, str] | None:
    """Return what a connection error means and what to do, or None if it is not in `REASONS`."""
    message = str(error).lower().replace("_", " ")
    return next(((meaning, advice) for word, meaning, advice in REASONS if word in message), None)


# --- Exponential back-off with full jitter ---
# It keeps the devices of a fleet from all reconnecting at the same time. M. Brooker, "Exponential Backoff and Jitter",
# AWS Architecture Blog, 2015: of the variants compared, full jitter puts the least load on the server. Delay n is
# uniform in [0, min(cap, base·2ⁿ)].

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
