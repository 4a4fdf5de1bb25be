"""The aggregator's certificate files.

ca.crt, ca.key              the authority
server.crt, server.key      HTTP and the broker child
aggregator.crt, .key        the aggregator as a client: may read and write everything of its fleet
probe.crt, .key             checks that the broker answers: may do nothing
revoked.pem                 revoked certificates of devices
"""

import ssl
import threading
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509

from bitfleet.aggregator.transport.authority import (
    LOCAL_NAMES,
    SERVER_DAYS,
    Authority,
    backdated,
    general_name,
    private_key,
)
from bitfleet.common.files.writing import write_atomic
from bitfleet.protocol.wire.envelope import AGGREGATOR

PROBE: Final = "_probe"
"""The probe's client name, which is not a valid device id."""
SERVER: Final = "server"
REVOKED: Final = "revoked.pem"
CERTIFICATES: Final = "tls"
"""The folder's name in the state folder."""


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
