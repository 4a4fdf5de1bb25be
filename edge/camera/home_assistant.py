"""Publishes answers and visits to the owner's MQTT broker, as entities of Home Assistant."""

import json
import re
import secrets
import sys
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from math import inf
from pathlib import Path
from typing import Any, Final

from paho.mqtt.client import MQTTMessage

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.camera.connections import LOGIN_REJECTIONS, client_for, reason_for
from bitfleet.edge.camera.visits import State, Subject
from bitfleet.edge.connection.mqtt import Address
from bitfleet.edge.settings.camera import CameraConfig
from bitfleet.protocol.classifier.class_names import quoted, simplified
from bitfleet.protocol.classifier.confidence import UNKNOWN

# --- Topics and entities ---
# The camera's topics, and its entities as Home Assistant's discovery describes them.
#
# See https://www.home-assistant.io/integrations/mqtt/#mqtt-discovery. Topics follow a region's name. Unique IDs follow
# its first name, so that entities keep their IDs.

EXPIRY_S: Final = 45
_TAKEN: Final = {"None": "none", "unavailable": "unavailable (class)"}
"""Home Assistant takes these states for a missing value."""

Entities = dict[str, dict[str, Any]]


def identifier(name: str) -> str:
    """Return a form of any name that is safe in topics and templates, and differs for different names."""
    name = simplified(name)
    plain = re.sub(r"[^a-z0-9]+", "_", name).strip("_")
    return plain if plain == name.replace(" ", "_") else f"{plain}_{sha256(name.encode()).hexdigest()[:6]}"


@dataclass(frozen=True, slots=True)
class Topics:
    """The topics of one device."""

    prefix: str
    device: str

    @property
    def name(self) -> str:
        return f"bitfleet-camera-{self.device}"

    @property
    def config(self) -> str:
        return f"{self.prefix}/device/{self.name}/config"

    @property
    def status(self) -> str:
        """Home Assistant announces its start here."""
        return f"{self.prefix}/status"

    def own(self, kind: str, region: str = "") -> str:
        return f"bitfleet-camera/{self.device}/{kind}/{identifier(region)}".removesuffix("/")


def _seen_message(state: State) -> dict[str, Any]:
    assert state.seen is not None
    key = identifier(state.subject.names.original(state.seen))
    return state.as_json() | {"id": key, "state": _TAKEN.get(state.seen, state.seen)}


def _visit_message(state: State) -> dict[str, Any]:
    return {"event_type": _seen_message(state)["state"]} | state.as_json()


def _entities_of(topics: Topics, subjects: Iterable[Subject], *, has_pictures: bool, sleep_s: float = 0.0) -> Entities:
    """Describe the regions whose questions have classes. The answers of a camera that sleeps outlast one lost wake."""
    found = {}
    for subject in subjects:
        for kind, entity in _entities_of_region(topics, subject, EXPIRY_S + round(2 * sleep_s)).items():
            key = f"{identifier(subject.region_id)}-{kind}"
            name = f"{subject.region} {entity['name']}".strip()
            if subject.classes and (has_pictures or kind != "picture"):
                found[key] = entity | {"name": name, "unique_id": f"{topics.name}-{key}"}
    return found


def _entities_of_region(topics: Topics, subject: Subject, expiry_s: int) -> Entities:
    seen = {"state_topic": topics.own("seen", subject.region), "expire_after": expiry_s}
    types = list(dict.fromkeys(_TAKEN.get(name, name) for name in (*subject.classes, UNKNOWN)))
    found: Entities = {
        "seen": {"platform": "sensor", "name": "seen", "value_template": "{{ value_json.state }}", **seen},
        "visit": {
            "platform": "event",
            "name": "visit",
            "state_topic": topics.own("visit", subject.region),
            "event_types": types,
        },
        "picture": {
            "platform": "image",
            "name": "picture",
            "image_topic": topics.own("picture", subject.region),
            "content_type": "image/jpeg",
        },
    }
    for name in subject.classes:
        key = identifier(subject.names.original(name))
        template = f"{{{{ 'ON' if value_json.id == '{key}' else 'OFF' }}}}"
        found[f"is-{key}"] = {"platform": "binary_sensor", "name": name, "value_template": template, **seen}
    return found


# --- The connection ---
# States are repeated and expire instead of being retained. After a power cut, a broker would otherwise report a visitor
# who left long ago. Pictures are not retained either, so the broker stores none.
#
# A broker drops forbidden messages silently, so the camera waits for its own to come back. One of them is a heartbeat,
# which also reveals another camera with the same name.

KEEP_ALIVE_S: Final = 20
REPEAT_S: Final = 10.0
LISTEN_S: Final = 0.5
"""After connecting, the camera waits this long for its retained description and for a camera of the same name."""
SUBSCRIBE_S: Final = 2.0
"""Home Assistant needs a moment to subscribe to a new entity, so the first repetition comes early."""
ECHO_S: Final = 10.0
LATE_S: Final = 30.0
"""A visit that began longer ago, during an outage, is no event any more."""
RECONNECT_S: Final = 8
"""The longest pause between two attempts to connect."""
REJECTED_S: Final = 120
"""The pause after the broker has rejected the login."""


def _new_sender() -> str:
    """Return a heartbeat that identifies a process, and sorts by its start."""
    return f"{time.time():020.3f}-{secrets.token_hex(4)}"


class HomeAssistant:
    """Stays connected in the background until `close`. `fleet` is empty for a camera that has none.

    With `sleep_s`, the entities stay available after `close`, until their states expire.
    """

    def __init__(self, url: str, topics: Topics, fleet: str = "", sender: str = "", sleep_s: float = 0.0) -> None:
        self._sleep_s = sleep_s
        self.url = url
        self.topics = topics
        self._address = Address.parse(url)
        self._failure = ""
        self._identifiers = [topics.name, *([f"bitfleet_{fleet}_{topics.device}"] if fleet else [])]
        self._sent: dict[str, object] = {}
        """Another thread replaces it to have everything sent again."""
        self._announced: dict[str, float] = {}
        self._unconfirmed: dict[str, float] = {}
        self._platforms: dict[str, str] = {}
        """The entities that Home Assistant may know, also from before a restart."""
        self._repeat_at_s = 0.0
        self._described_at_s = -inf
        self._connected_at_s = inf
        self._sender = sender or _new_sender()
        self._rival = ""
        self._rival_at_s = -inf
        client = self._client = client_for(self._address, f"{topics.name}-{secrets.token_hex(4)}")
        client.on_connect = self._on_connect
        client.on_message = self._on_message
        client.on_connect_fail = client.on_disconnect = self._on_lost
        client.will_set(topics.own("online"), "offline", qos=1, retain=True)
        client.reconnect_delay_set(1, RECONNECT_S)
        client.connect_async(self._address.host, self._address.port, KEEP_ALIVE_S)
        client.loop_start()

    @property
    def is_connected(self) -> bool:
        return self._client.is_connected()

    @property
    def has_entities(self) -> bool:
        """Whether the broker has confirmed this camera's description."""
        return self._described_at_s > -inf and self.topics.config not in self._unconfirmed and not self._has_rival

    @property
    def _has_rival(self) -> bool:
        return time.monotonic() - self._rival_at_s < 2.5 * REPEAT_S

    @property
    def problem(self) -> str:
        """Why Home Assistant may not get the answers, or an empty string."""
        if not self.is_connected:
            return self._failure
        if self._has_rival:
            name = quoted(self.topics.device)
            return f"another camera at broker {self._address} has the same name, {name}: change one with --device"
        if lost := [topic for topic, at_s in list(self._unconfirmed.items()) if time.monotonic() - at_s > ECHO_S]:
            return (
                f"broker {self._address} does not pass on messages to {lost[0]}: let this user read and write"
                f" bitfleet-camera/# and {self.topics.prefix}/#"
            )
        return ""

    def publish(self, states: Collection[State], now_s: float, *, has_pictures: bool = False) -> None:
        """Send whatever has changed or is due again. Of two cameras with one name, the later one stays silent."""
        if not self.is_connected or time.monotonic() - self._connected_at_s < LISTEN_S:
            return
        sent = self._sent
        is_due = now_s >= self._repeat_at_s
        if is_due:
            self._repeat_at_s = now_s + REPEAT_S
            self._send(self.topics.own("sender"), self._sender)
        if self._has_rival and self._rival < self._sender:
            self._sent = {}
            return
        wanted = [state.subject for state in states], has_pictures
        is_needed = self._platforms or any(state.subject.classes for state in states)
        is_lost = is_due and self.topics.config in self._unconfirmed
        if is_needed and (sent.get("config") != wanted or is_lost):
            sent["config"] = wanted
            self._describe(_entities_of(self.topics, wanted[0], has_pictures=has_pictures, sleep_s=self._sleep_s))
            if not is_lost:
                self._described_at_s = now_s
                self._repeat_at_s = now_s + SUBSCRIBE_S
        online = "online" if any(state.seen is not None for state in states) else "offline"
        for state in (state for state in states if state.seen is not None):
            topic = self.topics.own("seen", state.region)
            if is_due or sent.get(topic) != state.since_s:
                sent[topic] = state.since_s
                self._send(topic, json.dumps(_seen_message(state)))
        if sent.get("online") != online:
            sent["online"] = online
            self._client.publish(self.topics.own("online"), online, retain=True)
        if now_s - self._described_at_s >= SUBSCRIBE_S:
            for state in states:
                self._announce(state, now_s, has_picture=has_pictures)

    def is_done(self, states: Collection[State]) -> bool:
        """Whether the broker has all answers and their visits, or cannot be reached."""
        if not self.is_connected:
            return bool(self._failure)
        answered = (state for state in states if state.seen is not None)
        is_announced = all(self._announced.get(state.subject.region_id) == state.since_s for state in answered)
        return is_announced and "online" in self._sent and not self._unconfirmed

    def _announce(self, state: State, now_s: float, *, has_picture: bool) -> None:
        """Send a visit's event once. Its picture goes first, so that an automation finds it."""
        is_new = self._announced.get(state.subject.region_id) != state.since_s and not state.is_old
        if is_new and state.seen is not None and now_s - state.since_s < LATE_S:
            self._announced[state.subject.region_id] = state.since_s
            if has_picture and state.picture:
                self._client.publish(self.topics.own("picture", state.region), state.picture)
            self._client.publish(self.topics.own("visit", state.region), json.dumps(_visit_message(state)))

    def _send(self, topic: str, text: str, *, retain: bool = False) -> None:
        """Publish a message that has to come back."""
        self._unconfirmed.setdefault(topic, time.monotonic())
        self._client.publish(topic, text, retain=retain)

    def _describe(self, entities: Entities) -> None:
        before = self._platforms
        self._platforms = {key: entity["platform"] for key, entity in entities.items()}
        removed = {key: {"platform": platform} for key, platform in before.items() if key not in entities}
        model = {"model": "camera"} if len(self._identifiers) == 1 else {}
        shared = {
            "device": {"identifiers": self._identifiers, "name": self.topics.device, **model},
            "origin": {"name": "bitfleet"},
            "availability_topic": self.topics.own("online"),
        }
        self._unconfirmed = {topic: at_s for topic, at_s in list(self._unconfirmed.items()) if "/seen" not in topic}
        # An entity is removed by first listing it with nothing but its platform.
        for components in ([entities | removed] if removed else []) + [entities]:
            self._send(self.topics.config, json.dumps(shared | {"components": components}), retain=True)

    def withdraw(self) -> bool:
        """Remove the entities, unless another camera has this name. Returns whether the broker has confirmed it."""
        if not self.is_connected or time.monotonic() - self._connected_at_s < LISTEN_S:
            return False
        if not self._has_rival:
            with suppress(RuntimeError):  # not connected any more
                (sent := self._client.publish(self.topics.config, b"", qos=1, retain=True)).wait_for_publish(1.0)
                return sent.is_published()
        return self._has_rival

    def close(self, *, for_good: bool = False) -> None:
        if not self._has_rival:
            with suppress(RuntimeError):  # not connected
                last = b"" if for_good else b"offline"
                if self._sleep_s and self._sent.get("online") == "online":
                    last = b"online"
                self._client.publish(self.topics.own("online"), last, qos=1, retain=True).wait_for_publish(1.0)
        self._client.disconnect()
        self._client.loop_stop()

    # --- in the client's thread ---

    def _on_connect(self, _client: Any, _data: Any, _flags: Any, reason: Any, _properties: Any) -> None:
        is_rejected = str(reason) in LOGIN_REJECTIONS
        self._client.reconnect_delay_set(*((REJECTED_S, REJECTED_S) if is_rejected else (1, RECONNECT_S)))
        self._failure = f"broker {self._address} rejected the connection: {reason}" if reason.is_failure else ""
        own = self.topics.own("sender"), self.topics.own("online"), f"{self.topics.own('seen')}/#"
        self._client.subscribe([(topic, 0) for topic in (self.topics.status, self.topics.config, *own)])
        self._client.publish(self.topics.own("sender"), self._sender)
        self._sent = {}
        self._unconfirmed = {}
        self._connected_at_s = time.monotonic()

    def _on_lost(self, *details: object) -> None:
        """A failed attempt calls this while its exception is being handled."""
        if (error := sys.exception()) is not None and len(details) == 2:
            self._failure = f"cannot reach broker {self._address}: {reason_for(error, type(error).__name__)}"
        self._failure = self._failure or f"broker {self._address} closed the connection: check its port and TLS"

    def _on_message(self, _client: Any, _data: Any, message: MQTTMessage) -> None:
        topic = message.topic
        text = message.payload.decode(errors="replace")
        self._unconfirmed.pop(topic, None)
        if topic == self.topics.own("sender") and text != self._sender and not message.retain:
            is_new = text != self._rival
            self._rival = text
            self._rival_at_s = time.monotonic()
            if is_new:
                self._client.publish(topic, self._sender)
        elif topic == self.topics.own("online") and text != self._sent.get("online", text):
            self._sent.pop("online", None)  # the will of an earlier connection
        elif topic == self.topics.status or (topic == self.topics.config and not text):
            self._sent = {}
        elif topic == self.topics.config and message.retain:
            self._recall(text)

    def _recall(self, description: str) -> None:
        """Keep a device's identifiers. Home Assistant rejects one that would join two of its devices."""
        with suppress(ValueError, LookupError, TypeError, AttributeError):
            found = json.loads(description)
            self._platforms = self._platforms | {key: each["platform"] for key, each in found["components"].items()}
            self._identifiers = [each for each in self._identifiers if each in found["device"]["identifiers"]]
            self._identifiers = self._identifiers or [self.topics.name]
            self._sent = {}


# --- Changing the broker ---
# Follows the setting `mqtt`, and removes the entities from a broker that the camera no longer uses.
#
# The broker that has them is stored, since the setting may change while the camera is stopped.

ANNOUNCED_FILE: Final = "announced.json"
GIVE_UP_S: Final = 600.0
"""How long a former broker is tried. It may be gone for good."""

Place = tuple[str, Topics]


def announced(folder: Path) -> Place | None:
    """Return the URL and topics at which Home Assistant has the camera's entities."""
    with suppress(OSError, ValueError, TypeError):
        url, prefix, device = map(str, json.loads((folder / ANNOUNCED_FILE).read_bytes()))
        Address.parse(url)
        return url, Topics(prefix, device)
    return None


class Brokers:
    """`current` is None without a broker."""

    def __init__(self, folder: Path, device: str, fleet: str, sleep_s: float = 0.0) -> None:
        self._sleep_s = sleep_s
        self._file = folder / ANNOUNCED_FILE
        self._device = device
        self._fleet = fleet
        self._place = announced(folder)
        self.current: HomeAssistant | None = None
        self._former: HomeAssistant | None = None
        self._give_up_at_s = 0.0
        self._sender = _new_sender()

    def publish(self, config: CameraConfig, states: Collection[State], now_s: float) -> None:
        topics = Topics(config.discovery_prefix, self._device)
        if config.mqtt != (self.current.url if self.current else ""):
            if self.current is not None:
                self.current.close()
            self.current = None
            if config.mqtt:
                self.current = HomeAssistant(config.mqtt, topics, self._fleet, self._sender, self._sleep_s)
        self._withdraw((config.mqtt, topics), now_s)
        if self.current is not None:
            self.current.publish(states, now_s, has_pictures=config.mqtt_pictures)
            if self._former is None and self._place != (config.mqtt, topics) and self.current.has_entities:
                self._store((config.mqtt, topics))

    def _withdraw(self, wanted: Place, now_s: float) -> None:
        is_former = self._place is not None and _without_login(self._place) != _without_login(wanted)
        if self._place is not None and is_former and self._former is None:
            self._former = HomeAssistant(*self._place, "", self._sender)
            self._give_up_at_s = now_s + GIVE_UP_S
        if self._former is not None and (not is_former or self._former.withdraw() or now_s > self._give_up_at_s):
            self._former.close(for_good=is_former)
            self._former = None
            self._store(None if is_former else self._place)

    def _store(self, place: Place | None) -> None:
        self._place = place
        with suppress(OSError):
            if place is None:
                self._file.unlink()
            else:
                write_atomic(self._file, json.dumps([place[0], place[1].prefix, place[1].device]).encode())

    def close(self) -> None:
        for each in filter(None, (self.current, self._former)):
            each.close()


def _without_login(place: Place) -> object:
    url, topics = place
    return url and (Address.parse(url).host, Address.parse(url).port, topics)
