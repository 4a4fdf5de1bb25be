"""In a fleet without TLS, give the members logins at the aggregator's own broker, and take them from revoked ones."""

import logging
import threading
from pathlib import Path

from sqlalchemy import select

from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.storage.tables import Device
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl, NoBroker, take_over
from bitfleet.aggregator.transport.mqtt.logins import Logins
from bitfleet.protocol.wire.signing import SigningKey

log = logging.getLogger("bitfleet.aggregator")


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
