"""TLS for the addresses that the owner names. A URL that ends in `#sha256=FINGERPRINT` trusts that one certificate."""

import socket
import ssl
from functools import cache
from hashlib import sha256
from typing import Final

from bitfleet.common.urls import PIN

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
