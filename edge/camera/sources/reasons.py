"""Fixed reasons for a camera's failures.

Problems are logged and sent to the aggregator. What a library or program says is never passed on, because it may quote
a password from any part of a URL or command.
"""

from typing import Final

_REASONS: Final = {
    "the user name or password was rejected": ("unauthorized", "forbidden", "authentication", "not authorized"),
    "connection refused": ("connection refused",),
    "timed out": ("timed out", "timeout"),
    "no route to the host": ("no route", "unreachable"),
    "the host name is not known": ("resolve", "not known", "name resolution", "no address"),
    "its certificate is not trusted": ("certificate",),
    "the connection was closed": ("connection reset", "closed connection", "broken pipe", "end of file", "incomplete"),
    "not found": ("not found", "no such file", "no such device"),
    "permission denied": ("permission denied",),
    "the device is busy": ("resource busy",),
    "the server reports an error": ("server error", "5xx", "service unavailable"),
    "the data is not video": ("invalid data",),
}


def reason_for(said: object, otherwise: str = "") -> str:
    """Return the fixed reason that an error or a program's output hints at."""
    text = str(said).lower()
    return next((reason for reason, hints in _REASONS.items() if any(hint in text for hint in hints)), otherwise)
