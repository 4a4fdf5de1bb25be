"""Connections to the cameras, brokers and web hooks that the owner names: TLS, and safe reasons for failures."""

import socket
import ssl
from functools import cache
from hashlib import sha256
from typing import Final

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

from bitfleet.common.urls import PIN
from bitfleet.edge.connection.mqtt import Address

# --- TLS ---
# A URL that ends in `#sha256=FINGERPRINT` trusts that one certificate.

LOOK_S: Final = 5.0
"""The time limit for fetching a certificate that is not trusted, to show its fingerprint."""


class Untrusted(OSError):
    """The server's certificate is not trusted. The message says how to trust it, and is safe to show."""


@cache
def context_for(fingerprint: str) -> ssl.SSLContext:
    """Return a context that trusts only this certificate, or the system's authorities if `fingerprint` is empty."""
    context = _unchecked() if fingerprint else ssl.create_default_context()
    context.sslsocket_class = type("Checked", (_Checked,), {"fingerprint": fingerprint})
    return context


class _Checked(ssl.SSLSocket):
    """Checks the certificate as part of the handshake, so that no library can send a password first."""

    fingerprint = ""

    def do_handshake(self, block: bool = False) -> None:
        peer = self.getpeername()[:2]
        try:
            super().do_handshake(block)
        except ssl.SSLError:
            self.close()  # paho would not, and small cameras serve one connection at a time
            if self.fingerprint:
                raise
            raise Untrusted(_advice("is not trusted; to trust it", _look(peer, self.server_hostname))) from None
        if self.fingerprint and (found := _fingerprint(self)) != self.fingerprint:
            self.close()
            raise Untrusted(_advice("has changed; to trust the new one", found))


def _advice(what: str, fingerprint: str) -> str:
    return f"its certificate {what}, end the URL with its fingerprint: {PIN}{fingerprint}"


def _look(peer: tuple[str, int], name: str | None) -> str:
    """Connect once more, because a failed handshake does not reveal the certificate."""
    with socket.create_connection(peer, LOOK_S) as plain, _unchecked().wrap_socket(plain, server_hostname=name) as line:
        return _fingerprint(line)


def _fingerprint(line: ssl.SSLSocket) -> str:
    return sha256(line.getpeercert(binary_form=True) or b"").hexdigest()


def _unchecked() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_ciphers(
        "DEFAULT:@SECLEVEL=1"
    )  # older cameras have only ciphers that browsers allow and Python does not
    return context


# --- Fixed reasons for failures ---
#
# Problems are logged and sent to the aggregator. What a library or program says is never passed on, because it may
# quote a password from any part of a URL or command.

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


# --- The owner's broker ---
# The fleet's broker is never used for pictures or answers.


LOGIN_REJECTIONS: Final = ("Bad user name or password", "Not authorized")
"""The reasons that a broker gives."""


def client_for(address: Address, name: str) -> Client:
    """Return a client. When it cannot connect, `reason_for(error)` says why, and how to trust a certificate."""
    client = Client(CallbackAPIVersion.VERSION2, name)
    if address.username:
        client.username_pw_set(address.username, address.password)
    if address.tls:
        client.tls_set_context(context_for(address.fingerprint))
    return client
