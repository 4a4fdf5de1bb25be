"""Publishes answers to the owner's MQTT broker, and describes them for Home Assistant's discovery.

See https://www.home-assistant.io/integrations/mqtt/#mqtt-discovery. States are repeated and expire instead of being
retained. After a power cut, a broker would otherwise report a visitor who left long ago.
"""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Any, Final

from paho.mqtt.client import MQTTMessage

from edge.camera.model import Names
from edge.camera.mqtt_client import client_for
from edge.camera.outputs.states import State
from edge.connection.mqtt import Address
from protocol.classifier.class_names import simplified

KEEP_ALIVE_S: Final = 20
REPEAT_S: Final = 10.0
SUBSCRIBE_S: Final = 2.0
"""Home Assistant needs a moment to subscribe to a new entity, so the first repetition comes early."""
EXPIRY_S: Final = 45
RECONNECT_S: Final = 8
"""The longest pause between two attempts to connect."""


def identifier(name: str) -> str:
    """Return a form of any name that is safe in topics and templates, and differs for different names."""
    name = simplified(name)
    plain = re.sub(r"[^a-z0-9]+", "_", name).strip("_")
    return plain if plain == name.replace(" ", "_") else f"{plain}_{sha256(name.encode()).hexdigest()[:6]}"


class HomeAssistant:
    """A connection that is kept up in the background until `close`.

    Attributes:
        problem: why there is no connection, or an empty string.
    """

    def __init__(self, url: str, prefix: str, device: str) -> None:
        self.url, self.problem = url, ""
        self._device, self._address = device, Address.parse(url)
        self._root, self._status = f"bitfleet-camera/{device}", f"{prefix}/status"
        self._config = f"{prefix}/device/bitfleet-camera-{device}/config"
        self._sent: dict[str, object] = {}
        self._platforms: dict[str, str] = {}
        """The entities that Home Assistant may know, also from before a restart."""
        self._repeat_at_s = 0.0
        client = self._client = client_for(self._address, f"bitfleet-camera-{device}")
        client.on_connect, client.on_message = self._on_connect, self._on_message
        client.on_connect_fail = client.on_disconnect = self._on_lost
        client.will_set(f"{self._root}/online", "offline", qos=1, retain=True)
        client.reconnect_delay_set(1, RECONNECT_S)
        client.connect_async(self._address.host, self._address.port, KEEP_ALIVE_S)
        client.loop_start()

    @property
    def is_connected(self) -> bool:
        return self._client.is_connected()

    def publish(self, states: Mapping[str, State], classes: Sequence[str], names: Names, now_s: float) -> None:
        """Send whatever has changed or is due again."""
        if not self.is_connected:
            return
        sent = self._sent  # another thread replaces it to have everything sent again
        if classes and sent.get(self._config) != (wanted := (tuple(states), tuple(classes), names)):
            sent[self._config] = wanted
            self._describe(list(states), classes, names)
            self._repeat_at_s = now_s + SUBSCRIBE_S
        is_due = now_s >= self._repeat_at_s
        self._repeat_at_s = now_s + REPEAT_S if is_due else self._repeat_at_s
        for state in states.values():
            topic = self._state_topic(state.region)
            if state.seen is not None and (is_due or sent.get(topic) != state.since_s):
                sent[topic] = state.since_s
                self._client.publish(
                    topic, json.dumps(state.as_json() | {"id": identifier(names.original(state.seen))})
                )
        online = "online" if any(state.seen is not None for state in states.values()) else "offline"
        if sent.get("online") != online:
            sent["online"] = online
            self._client.publish(f"{self._root}/online", online, retain=True)

    def close(self) -> None:
        with suppress(RuntimeError):  # not connected
            self._client.publish(f"{self._root}/online", "offline", qos=1, retain=True).wait_for_publish(1.0)
        self._client.disconnect()
        self._client.loop_stop()

    def _state_topic(self, region: str) -> str:
        return f"{self._root}/seen/{identifier(region)}" if region else f"{self._root}/seen"

    def _describe(self, regions: Sequence[str], classes: Sequence[str], names: Names) -> None:
        entities = {key: entity for region in regions for key, entity in self._entities(region, classes, names).items()}
        before, self._platforms = self._platforms, {key: entity["platform"] for key, entity in entities.items()}
        removed = {key: {"platform": platform} for key, platform in before.items() if key not in entities}
        shared = {
            "device": {"identifiers": [f"bitfleet-camera-{self._device}"], "name": self._device, "model": "camera"},
            "origin": {"name": "bitfleet"},
            "availability_topic": f"{self._root}/online",
        }
        # An entity is removed by first listing it with nothing but its platform.
        for components in ([entities | removed] if removed else []) + [entities]:
            self._client.publish(self._config, json.dumps(shared | {"components": components}), retain=True)

    def _entities(self, region: str, classes: Sequence[str], names: Names) -> dict[str, dict[str, Any]]:
        topic, place = self._state_topic(region), identifier(region)
        sensor = {"platform": "sensor", "name": f"{region} seen".strip(), "value_template": "{{ value_json.seen }}"}
        entities = {f"{place}-seen": sensor}
        for name in classes:
            key = identifier(names.original(name))
            entities[f"{place}-is-{key}"] = {
                "platform": "binary_sensor",
                "name": f"{region} {name}".strip(),
                "value_template": f"{{{{ 'ON' if value_json.id == '{key}' else 'OFF' }}}}",
            }
        shared = {"state_topic": topic, "expire_after": EXPIRY_S}
        return {
            key: entity | shared | {"unique_id": f"bitfleet-camera-{self._device}-{key}"}
            for key, entity in entities.items()
        }

    def _on_connect(self, _client: Any, _data: Any, _flags: Any, reason: Any, _properties: Any) -> None:
        self.problem = f"broker {self._address} rejected the connection: {reason}" if reason.is_failure else ""
        self._client.subscribe([(self._status, 0), (self._config, 0)])
        self._sent = {}

    def _on_lost(self, *_: object) -> None:
        self.problem = self.problem or f"cannot reach broker {self._address}"

    def _on_message(self, _client: Any, _data: Any, message: MQTTMessage) -> None:
        if message.topic == self._status:
            self._sent = {}
        elif message.retain:
            with suppress(ValueError, LookupError, TypeError, AttributeError):
                components = json.loads(message.payload)["components"]
                self._platforms = self._platforms | {key: each["platform"] for key, each in components.items()}
                self._sent = {}
