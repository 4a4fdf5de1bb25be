"""The fleet's certificate authority, which issues certificates to the aggregator and to each device.

Keys are ECDSA on P-256, which OpenSSL, Java, Erlang and browsers all accept in TLS. They do not all accept Ed25519,
with which devices sign their envelopes. A fleet trusts only this authority, and each certificate has a single purpose.
A device therefore cannot impersonate a server, under any name or address.

CA and server certificates are valid from 1970, because a Raspberry Pi boots with that date and must connect before it
can learn the time.
"""

import ipaddress
import re
import socket
import ssl
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, Self

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from bitfleet.aggregator.storage.state_dir import AUTHORITY, SecretError, read_or_create
from bitfleet.common.files.writing import write_atomic
from bitfleet.protocol.wire.envelope import AGGREGATOR
from bitfleet.protocol.wire.membership import fingerprint

AUTHORITY_KEY: Final = "ca.key"
AUTHORITY_YEARS: Final = 30
SERVER_DAYS: Final = 730
DEVICE_DAYS: Final = 90
LIST_DAYS: Final = 3650
"""The revocation list is pushed to the broker when it changes; an expired list would lock out all devices."""
BACKDATED: Final = timedelta(days=1)
"""For brokers whose clock is a little behind."""
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
MAX_REQUEST_BYTES: Final = 4096

LOCAL_NAMES: Final = ("localhost", "127.0.0.1", "::1")


class RequestRefused(Exception):
    """The certificate signing request is invalid. The message says why."""


def backdated(now: float) -> float:
    """Return the start time for a revocation list created now, in whole seconds."""
    return float(int(now - BACKDATED.total_seconds()))


@dataclass(frozen=True, slots=True)
class Issued:
    """A device's certificate as PEM, with its serial number and its expiry in Unix time."""

    pem: str
    serial: str
    expires_at: float


@dataclass(frozen=True)
class Authority:
    """The authority's key and self-signed certificate."""

    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate

    @classmethod
    def open(cls, folder: Path, fleet: str) -> Self:
        """Load the authority from `folder`, creating it if necessary.

        Raises:
            SecretError: key or certificate are damaged, or do not belong together.
        """
        key = private_key(folder / AUTHORITY_KEY)
        path = folder / AUTHORITY
        if not path.exists():
            write_atomic(path, _pem(_own_certificate(key, fleet)))
        try:
            certificate = x509.load_pem_x509_certificate(path.read_bytes())
        except ValueError as error:
            raise SecretError(f"{path} is not a certificate ({error}): restore it from a backup") from error
        if certificate.public_key() != key.public_key():
            raise SecretError(f"{path} does not match the key {folder / AUTHORITY_KEY}: restore both")
        return cls(key, certificate)

    @property
    def pem(self) -> str:
        return _pem(self.certificate).decode()

    @property
    def fingerprint(self) -> str:
        return fingerprint(self.certificate.public_bytes(serialization.Encoding.DER))

    def server(self, public: ec.EllipticCurvePublicKey, names: Sequence[str], now: float) -> bytes:
        """Issue a PEM server certificate for `names` and for this machine's own names."""
        every = dict.fromkeys((*names, socket.gethostname(), *LOCAL_NAMES))
        builder = self._builder(names[0] if names else socket.gethostname(), public, now, SERVER_DAYS)
        builder = builder.not_valid_before(EPOCH).add_extension(
            x509.SubjectAlternativeName([general_name(name) for name in every]), critical=False
        )
        return _pem(self._signed(builder, ExtendedKeyUsageOID.SERVER_AUTH))

    def client(self, public: ec.EllipticCurvePublicKey, name: str, now: float, days: float = SERVER_DAYS) -> bytes:
        """Issue a PEM client certificate for the aggregator. It stays valid if the clock is set back."""
        builder = self._builder(name, public, now, days).not_valid_before(EPOCH)
        return _pem(self._signed(builder, ExtendedKeyUsageOID.CLIENT_AUTH))

    def device(self, request: bytes, name: str, now: float, days: float = DEVICE_DAYS) -> Issued:
        """Issue a certificate for the key in a DER signing request. The subject is always `name`.

        Raises:
            RequestRefused: the request is malformed, has a bad signature, or is not for a P-256 key.
        """
        made = self._client(requested_key(request), name, now, days)
        serial = f"{made.serial_number:x}"
        return Issued(_pem(made).decode(), serial, made.not_valid_after_utc.timestamp())

    def revoked(self, serials: Iterable[str], made_at: float) -> bytes:
        when = datetime.fromtimestamp(made_at, UTC)
        builder = x509.CertificateRevocationListBuilder().issuer_name(self.certificate.subject)
        builder = builder.last_update(when).next_update(when + timedelta(days=LIST_DAYS))
        for serial in serials:
            entry = x509.RevokedCertificateBuilder().serial_number(int(serial, 16)).revocation_date(when)
            builder = builder.add_revoked_certificate(entry.build())
        return builder.sign(self.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def _client(self, public: ec.EllipticCurvePublicKey, name: str, now: float, days: float) -> x509.Certificate:
        begin = datetime.fromtimestamp(now, UTC) - BACKDATED
        builder = self._builder(name, public, now, days).not_valid_before(begin)
        return self._signed(builder, ExtendedKeyUsageOID.CLIENT_AUTH)

    def _builder(
        self, name: str, public: ec.EllipticCurvePublicKey, now: float, days: float
    ) -> x509.CertificateBuilder:
        end = datetime.fromtimestamp(now, UTC) + timedelta(days=days)
        return (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])]))
            .issuer_name(self.certificate.subject)
            .public_key(public)
            .serial_number(x509.random_serial_number())
            .not_valid_after(end)
        )

    def _signed(self, builder: x509.CertificateBuilder, use: x509.ObjectIdentifier) -> x509.Certificate:
        authority = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        return (
            builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage([use]), critical=True)
            .add_extension(authority, critical=False)
            .sign(self.key, hashes.SHA256())
        )


def private_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Load the key at `path`, creating it with owner-only access if necessary; raise SecretError if it is damaged."""
    data = read_or_create(path, lambda: private_pem(ec.generate_private_key(ec.SECP256R1())))
    try:
        key = serialization.load_pem_private_key(data, None)
    except (ValueError, TypeError) as error:
        raise SecretError(f"{path} is not a private key: restore it from a backup") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise SecretError(f"{path} is not an elliptic-curve key: restore it from a backup")
    return key


def requested_key(request: bytes) -> ec.EllipticCurvePublicKey:
    """Return the key in a DER signing request; raise RequestRefused if the request is invalid."""
    if len(request) > MAX_REQUEST_BYTES:
        raise RequestRefused(f"certificate request of {len(request)} bytes: expected {MAX_REQUEST_BYTES} at most")
    try:
        read = x509.load_der_x509_csr(request)
        key = read.public_key()
        whole = read.is_signature_valid
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.UnsupportedGeneralNameType) as error:
        raise RequestRefused(f"certificate request: not readable ({error})") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or key.curve.name != "secp256r1":
        raise RequestRefused("certificate request: expected one for a key on P-256")
    if not whole:
        raise RequestRefused("certificate request: not signed by the key that it is for")
    return key


def general_name(name: str) -> x509.GeneralName:
    """Convert a host name or address to a subject alternative name."""
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def check_names(names: Iterable[str]) -> None:
    """Raise ValueError unless every name is a valid host name or address."""
    for name in names:
        try:
            ipaddress.ip_address(name)
        except ValueError as error:
            if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9.-]*", name) is None:
                raise ValueError(
                    "expected host names and addresses, for example fleet.example.org or 10.0.0.2"
                ) from error


def _own_certificate(key: ec.EllipticCurvePrivateKey, fleet: str) -> x509.Certificate:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"bitfleet {fleet}"[:64])])
    end = datetime.now(UTC) + timedelta(days=365 * AUTHORITY_YEARS)
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.serial_number(x509.random_serial_number()).not_valid_before(EPOCH).not_valid_after(end)
    return (
        builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _pem(made: x509.Certificate) -> bytes:
    return made.public_bytes(serialization.Encoding.PEM)


def private_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


# --- the aggregator's certificate files ---
# ca.crt, ca.key              the authority
# server.crt, server.key      HTTP and the broker child
# aggregator.crt, .key        the aggregator as a client: may read and write everything of its fleet
# probe.crt, .key             checks that the broker answers: may do nothing
# revoked.pem                 revoked certificates of devices

PROBE: Final = "_probe"
"""The probe's client name, which is not a valid device id."""
SERVER: Final = "server"
REVOKED: Final = "revoked.pem"


class Keyring:
    """Creates and renews the files in `folder`.

    Args:
        folder: created if it does not exist.
        fleet: the fleet's name.
        names: host names and addresses at which devices reach this aggregator.
        clock: returns the Unix time.

    Raises:
        SecretError: a file is damaged.
    """

    def __init__(self, folder: Path, fleet: str, names: Sequence[str], clock: Callable[[], float]) -> None:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.folder = folder
        self._names = tuple(names)
        self._clock = clock
        self.authority = Authority.open(folder, fleet)
        self._listeners: list[Callable[[], None]] = []
        self._listing = threading.RLock()
        self.renew()

    def listen(self, changed: Callable[[], None]) -> None:
        """Call `changed` whenever the server certificate or the revocation list changes."""
        self._listeners.append(changed)

    def certificate(self, name: str) -> Path:
        return self.folder / f"{name}.crt"

    def key(self, name: str) -> Path:
        return self.folder / f"{name}.key"

    def renew(self) -> None:
        """Reissue certificates that are missing, past half their lifetime, not yet valid, or lack a name."""
        before = self._content()
        public = private_key(self.key(SERVER)).public_key()
        if not self._is_current(SERVER, (*self._names, *LOCAL_NAMES)):
            write_atomic(self.certificate(SERVER), self.authority.server(public, self._names, self._clock()))
        for name, subject in ((AGGREGATOR, AGGREGATOR), ("probe", PROBE)):
            public = private_key(self.key(name)).public_key()
            if not self._is_current(name):
                write_atomic(self.certificate(name), self.authority.client(public, subject, self._clock()))
        if before != self._content():
            self._notify()
        with self._listing:
            held = self._list()
            if held is None or held.last_update_utc.timestamp() > self._clock():
                self.revoke(f"{entry.serial_number:x}" for entry in held or ())

    def revoke(self, serials: Iterable[str]) -> None:
        """Write the revocation list.

        OpenSSL uses the newest list, compared in whole seconds, so each list is dated at least a second after the
        previous one. It is never dated in the future, however, because the broker would then reject every client.
        """
        with self._listing:
            held = self._list()
            now = self._clock()
            next_at = 0.0 if held is None else held.last_update_utc.timestamp() + 1.0
            listed_at = next_at if backdated(now) < next_at <= now else backdated(now)
            write_atomic(self.folder / REVOKED, self.authority.revoked(serials, listed_at))
        self._notify()

    def _list(self) -> x509.CertificateRevocationList | None:
        path = self.folder / REVOKED
        return x509.load_pem_x509_crl(path.read_bytes()) if path.exists() else None

    def client_context(self, name: str | None = AGGREGATOR) -> ssl.SSLContext:
        """Return a TLS context that trusts only this authority and presents the certificate of `name`."""
        context = ssl.create_default_context(cafile=str(self.certificate("ca")))
        if name is not None:
            context.load_cert_chain(self.certificate(name), self.key(name))
        return context

    def _is_current(self, name: str, wanted: Sequence[str] = ()) -> bool:
        path = self.certificate(name)
        if not path.exists():
            return False
        held = x509.load_pem_x509_certificate(path.read_bytes())
        if held.not_valid_before_utc.timestamp() > self._clock():
            return False
        left = held.not_valid_after_utc - datetime.fromtimestamp(self._clock(), UTC)
        return left > timedelta(days=SERVER_DAYS / 2) and _names_of(held) >= {general_name(one) for one in wanted}

    def _content(self) -> bytes:
        path = self.certificate(SERVER)
        return path.read_bytes() if path.exists() else b""

    def _notify(self) -> None:
        for changed in self._listeners:
            changed()


def _names_of(held: x509.Certificate) -> set[x509.GeneralName]:
    try:
        return set(held.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        return set()
