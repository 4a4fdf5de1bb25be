"""Pictures that are published to an MQTT topic, as Frigate and ESP32 cameras do."""

import secrets
from functools import partial
from typing import Any, Final
from urllib.parse import unquote, urlsplit
from zlib import crc32

from paho.mqtt.client import MQTTMessage
from paho.mqtt.enums import MQTTErrorCode

from bitfleet.common.urls import without_pin
from bitfleet.edge.camera.connections import LOGIN_REJECTIONS, CameraError, LoginRejected, client_for, reason_for
from bitfleet.edge.camera.frames import MAX_BYTES, Frames, decode
from bitfleet.edge.connection.mqtt import Address

KEEP_ALIVE_S: Final = 4
"""A dead connection is noticed within twice this time."""


def frames(url: str, last: dict[str, int]) -> Frames:
    """Yield the pictures of `mqtt://[user:password@]host[:port]/TOPIC`. The topic may contain wildcards.

    `last` has the checksum of each topic's last picture, so that none is yielded again after a reconnection.
    """
    address, (url, _) = Address.parse(url), without_pin(url)
    topic = unquote(urlsplit(url).path[1:]) + "#" * url.endswith("#")
    client = client_for(address, f"bitfleet-{secrets.token_hex(6)}")
    arrived = list[MQTTMessage]()

    def subscribe(_client: Any, _data: Any, _flags: Any, reason: Any, _properties: Any) -> None:
        if reason.is_failure:
            kind = LoginRejected if str(reason) in LOGIN_REJECTIONS else CameraError
            raise kind(f"broker {address} rejected the connection: {reason}")
        client.subscribe(topic)

    def check(_client: Any, _data: Any, _mid: int, reasons: Any, _properties: Any) -> None:
        if reasons[0].is_failure:
            raise CameraError(f"broker {address} rejected the subscription to the topic")

    client.on_connect = subscribe
    client.on_subscribe = check
    client.on_message = lambda _client, _data, message: arrived.append(message)
    try:
        client.connect(address.host, address.port, KEEP_ALIVE_S)
        while client.loop(0.5) == MQTTErrorCode.MQTT_ERR_SUCCESS:
            for message in arrived:
                data = bytes(message.payload[:MAX_BYTES])
                if data and last.get(message.topic) != (checksum := crc32(data)):
                    last[message.topic] = checksum
                    yield partial(decode, data, is_old=bool(message.retain))
            arrived.clear()
            if client.is_connected():
                yield None
    except (OSError, ValueError) as error:
        raise CameraError(f"broker {address}: {reason_for(error, type(error).__name__)}") from None
    finally:
        client.disconnect()
    raise CameraError(f"the connection to broker {address} was lost")
