"""Fixed reasons for a camera's failures.

Problems are logged and sent to the aggregator. What a library or program says is never passed on, because it may quote
a password from any part of a URL or command.
"""

from typing import Final

from bitfleet.edge.camera.tls import Untrusted

REJECTED: Final = "the user name or password was rejected"
_REASONS: Final = {
    REJECTED: ("unauthorized", "forbidden", "authentication", "not authorized"),
    "connection refused": ("connection refused",),
    "timed out": ("timed out", "timeout"),
    "no route to the host": ("no route", "unreachable"),
    "the host name is not known": ("resolve", "not known", "name resolution", "no address"),
    "its certificate is not trusted": ("certificate",),
    "it does not offer TLS 1.2 or later": ("wrong version number", "protocol version", "unsupported protocol"),
    "the connection was closed": ("connection reset", "closed connection", "broken pipe", "end of file", "incomplete"),
    "not found": ("not found", "no such file", "no such device"),
    "permission denied": ("permission denied",),
    "the device is busy": ("resource busy",),
    "the server reports an error": ("server error", "5xx", "service unavailable"),
    "it rejects the transport": ("protocol not supported",),
    "the data is not video": ("invalid data",),
}


class CameraError(Exception):
    """A source or web hook has failed. The message gives the cause, and contains no password."""


class LoginRejected(CameraError):
    """Trying again soon would make many cameras lock this machine out."""


def reason_for(said: object, otherwise: str = "") -> str:
    """Return the fixed reason that an error or a program's output hints at."""
    if isinstance(said, Untrusted):
        return str(said)
    text = str(said).lower()
    return next((reason for reason, hints in _REASONS.items() if any(hint in text for hint in hints)), otherwise)


def error_for(message: str) -> CameraError:
    """Return the error for a message that contains a fixed reason."""
    return LoginRejected(message) if REJECTED in message else CameraError(message)
