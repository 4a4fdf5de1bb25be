"""A client for a broker that the owner names. The fleet's broker is never used for pictures or answers."""

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

from bitfleet.edge.camera.tls import context_for
from bitfleet.edge.connection.mqtt import Address


def client_for(address: Address, name: str) -> Client:
    """Return a client. When it cannot connect, `reason_for(error)` says why, and how to trust a certificate."""
    client = Client(CallbackAPIVersion.VERSION2, name)
    if address.username:
        client.username_pw_set(address.username, address.password)
    if address.tls:
        client.tls_set_context(context_for(address.fingerprint))
    return client
