"""What lets a member connect, a certificate or a login: issue, renew and revoke it, and disconnect revoked devices."""

import logging
import ssl
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from sqlalchemy import select

from bitfleet.aggregator.config import Config
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.ports import EVERY_ADDRESS
from bitfleet.aggregator.storage import audit
from bitfleet.aggregator.storage.state_dir import CERTIFICATES
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Certificate, Device
from bitfleet.aggregator.transport.certificates import (
    Authority,
    Keyring,
    RequestRefused,
    backdated,
    private_pem,
    requested_key,
)
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl, NoBroker, take_over
from bitfleet.aggregator.transport.mqtt.logins import Logins
from bitfleet.common.files.writing import write_atomic
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.wire.signing import SigningKey

# --- certificates ---
# A device holds one, or two during renewal. A repeated request with the same key in the first half of the lifetime
# returns the same certificate, so retries cannot fill the table.

HELD_AT_MOST: Final = 8
"""The maximum number of unexpired certificates per device. A healthy device never needs more."""
RENEW_EVERY_S: Final = 60.0
"""Short, because after a wrong clock is set back the broker rejects every client until the next renewal."""
RELOADED_AFTER_S: Final = 0.5
"""The broker reloads its revocation list within this time. A device disconnected sooner could reconnect."""
TRIES: Final = 3

MINUTE_DAYS: Final = 1 / (24 * 60)


log = logging.getLogger("bitfleet.aggregator")


def issue_certificate(session: JobSession, fleet: FleetContext, device: str, request: bytes) -> str:
    """Return a PEM certificate for the key in a device's request. Empty if the fleet has no authority.

    Raises:
        CommandRefused: INVALID request; CONFLICT, the device has too many certificates.
    """
    if fleet.keyring is None:
        return ""
    now = fleet.clock()
    held = _held(session, device, now)
    try:
        public = requested_key(request)
        for row in held:
            is_fresh = backdated(row.issued_at) <= now < (row.issued_at + row.expires_at) / 2
            if is_fresh and x509.load_pem_x509_certificate(row.pem.encode()).public_key() == public:
                return row.pem
        if len(held) >= HELD_AT_MOST:
            raise CommandRefused(
                Fault.CONFLICT, f"device {device!r} has {len(held)} certificates: revoke it, or wait until they expire"
            )
        issued = fleet.keyring.authority.device(request, device, now, fleet.certificate_days)
    except RequestRefused as error:
        raise CommandRefused(Fault.INVALID, str(error)) from error
    session.add(
        Certificate(serial=issued.serial, device=device, pem=issued.pem, issued_at=now, expires_at=issued.expires_at)
    )
    audit.by_device(session, device, "certificate", now, serial=issued.serial)
    return issued.pem


def revoke_certificates(session: JobSession, device: str, now: float) -> None:
    """Revoke every certificate of a device; `revoked_serials` then returns them for the broker."""
    for row in _held(session, device, now):
        row.revoked_at = now


def revoked_serials(session: JobSession, now: float) -> list[str]:
    """List the serial numbers of revoked certificates that have not expired."""
    query = select(Certificate.serial).where(Certificate.revoked_at.is_not(None), Certificate.expires_at > now)
    return list(session.scalars(query.order_by(Certificate.serial)))


def forget_expired(session: JobSession, now: float) -> None:
    """Delete certificates that expired more than a day ago."""
    for row in session.scalars(select(Certificate).where(Certificate.expires_at < now - DAY_S)):
        session.delete(row)


def _held(session: JobSession, device: str, now: float) -> Sequence[Certificate]:
    good = select(Certificate).where(
        Certificate.device == device, Certificate.expires_at > now, Certificate.revoked_at.is_(None)
    )
    return session.scalars(good.order_by(Certificate.issued_at.desc())).all()


def open_keyring(config: Config, fleet: FleetContext) -> Keyring | None:
    """Open the fleet's certificates and apply the revocations in the database. Return None without TLS.

    Raises:
        SecretError: a file is damaged.
    """
    if not config.guarded:
        return None
    names = [*config.names, *({config.http_host, config.broker_host} - EVERY_ADDRESS)]
    keyring = Keyring(config.state_dir / CERTIFICATES, config.fleet, names, fleet.clock)
    with fleet.store.transaction() as session:
        forget_expired(session, fleet.clock())
        keyring.revoke(revoked_serials(session, fleet.clock()))
    return keyring


@contextmanager
def guarding(keyring: Keyring, fleet: FleetContext, broker: BrokerUrl, *, evicts: bool) -> Iterator[None]:
    """While the block runs, renew certificates and make `fleet.disconnect` end device connections.

    `evicts` means that the broker identifies devices by certificates from this authority.
    """
    stopping = threading.Event()
    evictions: list[threading.Thread] = []

    def disconnect(*devices: str) -> None:
        with fleet.store.reading() as session:
            serials = revoked_serials(session, fleet.clock())
        keyring.revoke(serials)
        if evicts:
            evictions.append(threading.Thread(target=_evict, args=(keyring, broker, devices, fleet, stopping)))
            evictions[-1].start()

    def renew() -> None:
        while not stopping.wait(RENEW_EVERY_S):
            try:
                keyring.renew()
            except OSError as error:
                log.warning("certificates were not renewed: %s", error)

    fleet.keyring = keyring
    fleet.disconnect = disconnect
    renewer = threading.Thread(target=renew, name="certificates", daemon=True)
    renewer.start()
    try:
        yield
    finally:
        stopping.set()
        for thread in (renewer, *evictions):
            thread.join()


def _evict(
    keyring: Keyring, broker: BrokerUrl, devices: Sequence[str], fleet: FleetContext, stopping: threading.Event
) -> None:
    connected = set(devices)
    for _ in range(TRIES):
        stopping.wait(RELOADED_AFTER_S)
        for device in sorted(connected):
            if stopping.is_set():
                return
            try:
                evict(keyring, broker, device, fleet.clock())
            except NoBroker as error:
                log.warning("device %s: revoked, but its connection could not be ended: %s", device, error)
            else:
                log.info("device %s: revoked, and its connection is ended", device)
                connected.remove(device)


def evict(keyring: Keyring, url: BrokerUrl, device: str, now: float) -> None:
    """End the connection and delete the broker's session of a device whose certificates are revoked.

    No broker ends a connection because the revocation list has changed, but all end the older of two connections with
    one client id. So the authority issues a certificate in the device's name for a minute, connects with it, and
    disconnects.

    Raises:
        NoBroker: the broker is down, and with it the device's connection.
    """
    with TemporaryDirectory(dir=keyring.folder) as folder:
        context = _tls_context_of(keyring.authority, keyring.certificate("ca"), device, Path(folder), now)
        take_over(url.host, url.port, device, context=context)


def _tls_context_of(authority: Authority, trusted: Path, device: str, folder: Path, now: float) -> ssl.SSLContext:
    key = ec.generate_private_key(ec.SECP256R1())
    both = folder / "both.pem"
    write_atomic(both, authority.client(key.public_key(), device, now, MINUTE_DAYS) + private_pem(key))
    context = ssl.create_default_context(cafile=str(trusted))
    context.load_cert_chain(both)
    return context


# --- logins at the aggregator's own broker, in a fleet without TLS ---


def open_logins(fleet: FleetContext, folder: Path, key: SigningKey) -> Logins:
    """Write the logins of all members into the broker's folder."""
    with fleet.store.reading() as session:
        rows = session.execute(select(Device.id, Device.public_key).where(~Device.revoked))
        members = {row.id: row.public_key for row in rows}
    return Logins(folder, key, fleet.topics.root, members)


def disconnect_revoked(logins: Logins, broker: BrokerUrl, *devices: str) -> None:
    """Remove the devices' logins, which ends their connections, and discard the messages queued for them."""
    logins.revoke(*devices)

    def drop_sessions() -> None:
        try:
            for device in devices:
                take_over(broker.host, broker.port, device, login=logins.aggregator)
        except NoBroker as error:
            log.warning("messages for revoked devices may still be queued at the broker: %s", error)

    threading.Thread(target=drop_sessions, name="revoked", daemon=True).start()
