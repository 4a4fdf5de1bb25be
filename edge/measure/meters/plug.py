"""Smart plugs over MQTT: Shelly of both generations, and devices with Tasmota.

A plug publishes its power only on changes or every few minutes, which is too rare to integrate. It is therefore polled
once a second, and only responses newer than the request are used.

- Shelly 1: `update` on `shellies/<id>/command` is answered on `shellies/<id>/relay/0/power`, in watts as text.
- Shelly 2 and later: Switch.GetStatus on `<id>/rpc` is answered on `<me>/rpc` or `<id>/status/switch:0`, as JSON with
  `apower`.
- Tasmota: `10` on `cmnd/<topic>/STATUS` is answered on `stat/<topic>/STATUS10` or `tele/<topic>/SENSOR`, as JSON with
  `ENERGY.Power`.

A plug measures mains power, including power supply losses and everything else plugged into it. Manufacturers state an
error of 1 %. Below 3 W, plugs are less accurate or report 0, which is treated as an error. A reading takes one or two
small messages each way, typically 50 to 300 ms.

Sources: shelly-api-docs.shelly.cloud (gen1, MQTT; gen2, Mqtt and Switch); tasmota.github.io/docs (Commands, MQTT).
"""

import json
import secrets
import ssl
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlsplit

from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion

from bitfleet.edge.connection.mqtt import Address
from bitfleet.edge.measure.meters.base import Accuracy, Coverage, Description, MeterError
from bitfleet.edge.measure.meters.sampled import PowerMeter

RATE_HZ: Final = 1.0
ANSWER_S: Final = 1.5
CONNECT_S: Final = 2.0
MAX_MW: Final = 4_000_000.0
"""16 A at 250 V, the most that a plug may carry."""
ERROR_PERCENT: Final = 1.0
RESOLUTION: Final = {"shelly": "", "tasmota": ", in whole watts unless you enter WattRes 3 in its console"}
UNREADABLE: Final = (ValueError, KeyError, TypeError, OverflowError, RecursionError)
"""Exceptions that reading a number from arbitrary JSON can raise."""
_MW_PER_W: Final = 1000.0


@dataclass(frozen=True, slots=True)
class Dialect:
    """How to poll one kind of plug: (topic, payload) requests, and a payload-to-watts parser per response topic."""

    questions: tuple[tuple[str, str], ...]
    answers: Mapping[str, Callable[[bytes], float]]


def shelly(plug: str, me: str) -> Dialect:
    """A Shelly of either generation by its id; the second generation answers on the topic `me`."""
    status = json.dumps({"id": 1, "src": me, "method": "Switch.GetStatus", "params": {"id": 0}})
    return Dialect(
        questions=((f"shellies/{plug}/command", "update"), (f"{plug}/rpc", status)),
        answers={
            f"shellies/{plug}/relay/0/power": float,
            f"{plug}/status/switch:0": lambda data: _number(json.loads(data)["apower"]),
            f"{me}/rpc": lambda data: _number(json.loads(data)["result"]["apower"]),
        },
    )


def tasmota(plug: str, _me: str) -> Dialect:
    """A Tasmota device by its topic, with the default prefixes."""
    return Dialect(
        questions=((f"cmnd/{plug}/STATUS", "10"),),
        answers={
            f"stat/{plug}/STATUS10": lambda data: _number(json.loads(data)["StatusSNS"]["ENERGY"]["Power"]),
            f"tele/{plug}/SENSOR": lambda data: _number(json.loads(data)["ENERGY"]["Power"]),
        },
    )


DIALECTS: Final = {"shelly": shelly, "tasmota": tasmota}


def plug(kind: str, argument: str) -> PowerMeter:
    """The meter of `shelly:mqtt://[user:password@]host[:port]/ID` or `tasmota:mqtt://…/TOPIC`.

    Raises ValueError for a wrong URL. The message does not repeat it, since it may hold a password.
    """
    parts = urlsplit(argument)
    topic = parts.path.strip("/")
    if parts.scheme not in {"mqtt", "mqtts"} or not parts.hostname or not topic or set(topic) & set("#+"):
        raise ValueError(f"expected {kind}:mqtt://host[:port]/{'ID' if kind == 'shelly' else 'TOPIC'} of the plug")
    return PowerMeter(PlugSensor(kind, topic, argument))


class PlugSensor:
    """One plug: its kind in `DIALECTS`, its name on the broker, and the broker's URL with a login if needed."""

    max_mw = MAX_MW

    def __init__(self, kind: str, topic: str, url: str) -> None:
        self._address = Address.parse(url)
        self._me = f"bitfleet-meter-{secrets.token_hex(4)}"
        self._dialect = DIALECTS[kind](topic, self._me)
        includes = f"the wall at plug {topic}, including supply losses and everything plugged in{RESOLUTION[kind]}"
        self.description = Description(
            kind, Accuracy.WALL, ERROR_PERCENT, RATE_HZ, includes, Coverage.BOARD, covers_gpu=True
        )
        self._name = f"meter {kind}, plug {topic} at {self._address}"
        self._client: Client | None = None
        self._changed = threading.Condition()
        self._ready = threading.Event()
        self._latest: float | str | None = None

    def open(self) -> None:
        """Connect to the broker and subscribe. Raises MeterError if the broker rejects us, or OSError."""
        client = Client(CallbackAPIVersion.VERSION2, self._me, reconnect_on_failure=False)
        client.connect_timeout = CONNECT_S
        client.on_connect = self._connected
        client.on_subscribe = self._subscribed
        client.on_message = self._received
        if self._address.username:
            client.username_pw_set(self._address.username, self._address.password)
        if self._address.tls:
            client.tls_set_context(ssl.create_default_context())
        self._ready.clear()
        client.connect(self._address.host, self._address.port)
        self._client = client
        client.loop_start()
        if not self._ready.wait(CONNECT_S):
            raise MeterError(f"{self._name}: could not subscribe at the broker within {CONNECT_S:g} s")

    def read(self) -> float:
        """Read the power in milliwatts. Raises MeterError if the plug does not report it."""
        assert self._client is not None
        with self._changed:
            self._latest = None
        for topic, payload in self._dialect.questions:
            self._client.publish(topic, payload)
        return self._answer() * _MW_PER_W

    def close(self) -> None:
        if self._client is not None:
            self._client.disconnect()
            self._client.loop_stop()
            self._client = None

    def _answer(self) -> float:
        """Watts, from the first answer that arrives."""
        with self._changed:
            self._changed.wait_for(lambda: self._latest is not None, ANSWER_S)
            answer = self._latest
        if answer is None:
            raise MeterError(f"{self._name}: no response within {ANSWER_S:g} s; is it on, and MQTT control enabled?")
        if isinstance(answer, str):
            raise MeterError(f"{self._name}: {answer}")
        return answer

    def _connected(self, client: Client, _data: Any, _flags: Any, reason: Any, _properties: Any) -> None:
        if not reason.is_failure:
            client.subscribe([(topic, 0) for topic in self._dialect.answers])

    def _subscribed(self, *_: Any) -> None:
        self._ready.set()

    def _received(self, _client: Client, _data: Any, message: MQTTMessage) -> None:
        """Store a response. Retained messages are stale and are ignored."""
        if message.retain:
            return
        try:
            answer: float | str = self._dialect.answers[message.topic](bytes(message.payload))
        except UNREADABLE:
            answer = f"{message.topic} says {bytes(message.payload[:80])!r}, expected a power in watts"
        with self._changed:
            self._latest = answer
            self._changed.notify_all()


def _number(value: Any) -> float:
    """A JSON number. A list of two channels would be ambiguous."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError(value)
    return float(value)
