"""The device's TLS files: the authority that it trusts, and its own certificate.

    ca.crt     the fleet's authority, pinned by the fingerprint in the join token (BF-096)
    tls.key    the device's TLS key, created here; its other key, Ed25519, signs messages
    tls.crt    its certificate, by that authority
    tls.renew  when to renew it, in seconds since 1970

The authority issues server certificates only to the aggregator and its broker, so host names are not checked. This lets
an aggregator move to another address.
"""

import ssl
import warnings
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

import urllib3

from bitfleet.common.files.writing import write_atomic
from bitfleet.protocol.errors import NeedsPerson
from bitfleet.protocol.wire.membership import fingerprint

if TYPE_CHECKING:
    from bitfleet.edge.connection.certificates import Certificate, PrivateKey

AUTHORITY: Final = "ca.crt"
CERTIFICATE: Final = "tls.crt"
KEY: Final = "tls.key"
RENEW: Final = "tls.renew"
FILES: Final = (AUTHORITY, KEY, CERTIFICATE, RENEW)
FLEET: Final = "fleet"
TIMEOUT_S: Final = 15.0
MAX_BYTES: Final = 16 * 1024
DOWNLOADS: Final = 2
"""Concurrent downloads: a base model for training and a model to run."""


class TrustError(NeedsPerson):
    """Certificates cannot be used; the message says why and what to do."""


@dataclass(frozen=True)
class Trust:
    """The TLS files in a device's state folder."""

    folder: Path

    @property
    def pinned(self) -> bool:
        """Whether the device trusts only the fleet's authority."""
        return (self.folder / AUTHORITY).exists()

    @property
    def certificate(self) -> "Certificate | None":
        """The device's certificate, None before it has one. Raises TrustError if the file is damaged."""
        path = self.folder / CERTIFICATE
        return _certificate(path.read_bytes(), str(path)) if path.exists() else None

    @property
    def renew_at_s(self) -> float:
        """The time at which half of the certificate's lifetime is over, or 0 if unknown."""
        try:
            return float((self.folder / RENEW).read_text(encoding="utf-8"))
        except (OSError, ValueError):
            return 0.0

    def pin(self, url: str, wanted: str) -> None:
        """Fetch the authority's certificate, and trust it from now on if it has the fingerprint `wanted`.

        The device sends no secrets before this, so the token only goes to a server certified by this authority. Raises
        TrustError if the fingerprint differs, and a urllib3 error or OSError if the server does not respond.
        """
        with urllib3.PoolManager(ssl_context=_unchecked()) as http, warnings.catch_warnings():
            warnings.simplefilter("ignore", urllib3.exceptions.InsecureRequestWarning)  # verified by fingerprint
            answer = http.request("GET", f"{url}/api/v1/ca", timeout=TIMEOUT_S, retries=False, preload_content=False)
            data = answer.read(MAX_BYTES)
            answer.close()
        if answer.status != 200:
            raise TrustError(f"aggregator {url}: returned {answer.status} when asked for its authority")
        authority = _certificate(data, f"aggregator {url}: its authority")
        found = fingerprint(authority.der)
        if found != wanted:
            raise TrustError(
                f"aggregator {url}: its authority has fingerprint {found}, the token says {wanted}:"
                " this is another fleet, or the connection is intercepted; check the address, or ask for a new token"
            )
        self.keep_authority(data.decode())

    def keep_authority(self, pem: str) -> None:
        write_atomic(self.folder / AUTHORITY, pem.encode())

    def keep_certificate(self, pem: str) -> None:
        """Use this certificate from the next connection on. Raises TrustError if it is not for this device's key."""
        certificate = _certificate(pem.encode(), "the certificate that the aggregator sent")
        if not certificate.is_for(self._key()):
            raise TrustError("the certificate that the aggregator sent is for another key; join again")
        write_atomic(self.folder / CERTIFICATE, pem.encode())
        write_atomic(self.folder / RENEW, str(certificate.half_time_s).encode())

    def request(self, device: str) -> bytes:
        """The certificate request (PKCS #10, DER) that is part of the join request."""
        from bitfleet.edge.connection.certificates import signing_request  # noqa: PLC0415 (see `_certificate`)

        return signing_request(device, self._key())

    def connections(self, others: urllib3.PoolManager) -> urllib3.PoolManager:
        """Return the HTTP pool for the aggregator, which is `others` unless an authority is pinned."""
        if not self.pinned:
            return others
        return urllib3.PoolManager(maxsize=DOWNLOADS, ssl_context=self._context(), assert_hostname=False)

    def broker(self, kind: str) -> ssl.SSLContext:
        """The TLS context for the broker, certified by the fleet's authority or the system's.

        Raises TrustError for missing or damaged files.
        """
        context = self._context() if kind == FLEET else ssl.create_default_context()
        if (self.folder / CERTIFICATE).exists():
            try:
                context.load_cert_chain(self.folder / CERTIFICATE, self.folder / KEY)
            except (OSError, ssl.SSLError) as error:
                raise TrustError(
                    f"certificate {self.folder / CERTIFICATE}: {error}; join again with a token"
                ) from error
        return context

    def _context(self) -> ssl.SSLContext:
        try:
            context = ssl.create_default_context(cafile=str(self.folder / AUTHORITY))
        except (OSError, ssl.SSLError) as error:
            raise TrustError(f"authority {self.folder / AUTHORITY}: {error}; join again with a token") from error
        context.check_hostname = False
        return context

    def _key(self) -> "PrivateKey":
        from bitfleet.edge.connection.certificates import key_of, new_key  # noqa: PLC0415 (see `_certificate`)

        path = self.folder / KEY
        if not path.exists():
            write_atomic(path, new_key())
        try:
            return key_of(path.read_bytes())
        except (ValueError, TypeError) as error:
            raise TrustError(f"TLS key {path}: damaged; remove it and join again with a token") from error


def _unchecked() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _certificate(data: bytes, what: str) -> "Certificate":
    # Imported lazily: it uses 6 MB and is only needed a few times a year.
    from bitfleet.edge.connection.certificates import Certificate  # noqa: PLC0415

    try:
        return Certificate.parse(data)
    except ValueError as error:
        raise TrustError(f"{what}: no certificate ({error})") from error
