"""Publishes the fleet's entities on Home Assistant's broker.

Devices stay on the fleet's own broker. The supervisor's login is shared by all apps and can control the whole home, so
it must not be given to devices.
"""

import logging
import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from paho.mqtt import client as mqtt
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.reasoncodes import ReasonCode

from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.server.home_assistant import HomeAssistant
from bitfleet.aggregator.storage.feed import watch_changes
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.common.threads import running_thread

DISCOVERY_PREFIX: Final = "homeassistant"
RETRY_S: Final = 10.0

log = logging.getLogger("bitfleet.aggregator")


class Entities:
    """Keeps a connection to the broker. `find_broker` is called for each attempt, since the login can change.

    With `removes`, the entities are removed instead.
    """

    def __init__(
        self,
        fleet: FleetContext,
        find_broker: Callable[[], BrokerUrl],
        retry_s: float = RETRY_S,
        *,
        removes: bool = False,
    ) -> None:
        self._find_broker = find_broker
        self._retry_s = retry_s
        self._removes = removes
        prefix, earlier = ("", [DISCOVERY_PREFIX]) if removes else (DISCOVERY_PREFIX, [])
        self._home = HomeAssistant(prefix, fleet, self._announce, partial(self._announce, retain=False), earlier)
        self._client: mqtt.Client | None = None
        self._stopping = threading.Event()
        self._lost = threading.Event()
        self._trouble = ""
        watch_changes(fleet.store, self._home.tell)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Publish for as long as the block runs."""
        with running_thread("entities", self._keep_connected, self._stopping, self._lost), self._home.running():
            yield

    def _announce(self, topic: str, data: bytes, *, retain: bool = True) -> None:
        if (client := self._client) and client.is_connected():
            client.publish(topic, data, qos=1, retain=retain)

    def _keep_connected(self) -> None:
        while not self._stopping.is_set():
            try:
                self._stay_connected(self._find_broker())
            except AggregatorError as error:
                self._report(str(error))
            except OSError as error:
                self._report(f"Home Assistant's MQTT broker cannot be reached: {error.strerror or error}")
            self._stopping.wait(self._retry_s)

    def _stay_connected(self, url: BrokerUrl) -> None:
        self._lost.clear()
        client = mqtt.Client(
            CallbackAPIVersion.VERSION2, f"bitfleet-{secrets.token_hex(4)}", reconnect_on_failure=False
        )
        if url.username:
            client.username_pw_set(url.username, url.password)
        if url.tls:
            client.tls_set()
        client.on_connect = self._on_connect
        client.on_message = self._on_message
        client.on_disconnect = lambda *_: self._lost.set()
        client.connect(url.host, url.port)
        self._client = client
        client.loop_start()
        if not self._stopping.is_set():
            self._lost.wait()
        client.disconnect()
        client.loop_stop()

    def _on_connect(self, client: mqtt.Client, _: Any, _flags: Any, reason: ReasonCode, _properties: Any) -> None:
        if reason.is_failure:
            self._report(f"Home Assistant's MQTT broker refused the connection ({reason}): restart the broker's app")
            self._lost.set()
            return
        self._trouble = ""
        log.info("entities are %s Home Assistant's MQTT broker", "removed from" if self._removes else "published on")
        client.subscribe(f"{self._home.states_topic}/+")
        self._home.everything()

    def _on_message(self, _client: mqtt.Client, _: Any, message: mqtt.MQTTMessage) -> None:
        if message.retain:
            self._home.on_retained(message.topic.rpartition("/")[2])

    def _report(self, trouble: str) -> None:
        if trouble != self._trouble:
            log.warning("%s; until then the fleet runs without entities", trouble)
        self._trouble = trouble
