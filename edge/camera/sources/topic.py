"""Pictures that are published to an MQTT topic, as Frigate and ESP32 cameras do."""

import secrets
from functools import partial
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from paho.mqtt.enums import MQTTErrorCode

from edge.camera.mqtt_client import client_for
from edge.camera.sources.frames import MAX_BYTES, CameraError, Frames, decode
from edge.camera.sources.reasons import reason_for
from edge.connection.mqtt import Address

KEEP_ALIVE_S: Final = 4
"""A dead connection is noticed within twice this time."""


def frames(url: str) -> Frames:
    """Yield the pictures of `mqtt://[user:password@]host[:port]/TOPIC`. The topic may contain wildcards."""
    address, topic = Address.parse(url), unquote(urlsplit(url).path[1:]) + "#" * url.endswith("#")
    client, arrived = client_for(address, f"bitfleet-{secrets.token_hex(6)}"), list[bytes]()

    def subscribe(_client: Any, _data: Any, _flags: Any, reason: Any, _properties: Any) -> None:
        if reason.is_failure:
            raise CameraError(f"broker {address} rejected the connection: {reason}")
        client.subscribe(topic)

    def check(_client: Any, _data: Any, _mid: int, reasons: Any, _properties: Any) -> None:
        if reasons[0].is_failure:
            raise CameraError(f"broker {address} rejected the subscription to the topic")

    client.on_connect, client.on_subscribe = subscribe, check
    client.on_message = lambda _client, _data, message: arrived.append(bytes(message.payload[:MAX_BYTES]))
    try:
        client.connect(address.host, address.port, KEEP_ALIVE_S)
        while client.loop(0.5) == MQTTErrorCode.MQTT_ERR_SUCCESS:
            yield from (partial(decode, data) for data in arrived if data)
            arrived.clear()
            if client.is_connected():
                yield None
    except (OSError, ValueError) as error:
        raise CameraError(f"broker {address}: {reason_for(error, type(error).__name__)}") from None
    finally:
        client.disconnect()
    raise CameraError(f"the connection to broker {address} was lost")
