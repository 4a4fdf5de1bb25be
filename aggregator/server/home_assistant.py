"""Optionally publish the fleet and its devices to Home Assistant through MQTT discovery.

Each device has a retained message under the discovery prefix that lists its sensors, and another under the fleet's
topics with their values. Both are unsigned JSON, since listeners cannot change anything in the fleet. See
https://www.home-assistant.io/integrations/mqtt/#mqtt-discovery

States are repeated and expire, so that Home Assistant notices a dead aggregator. A last will is not enough, because a
power cut often takes down the broker too. When Home Assistant itself restarts, it takes retained states for fresh ones.
So the sensors are available only after a heartbeat, which is not retained.
"""

import json
import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import product
from math import fsum
from pathlib import Path
from typing import Any, Final, Self

from sqlalchemy import func, select

from bitfleet.aggregator import health
from bitfleet.aggregator.api.queries.energy import spent_in_a_day_mj, whole_history
from bitfleet.aggregator.api.views.energy import USES
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.health import Problem, Severity
from bitfleet.aggregator.models import deployed, device_accuracy, evaluation
from bitfleet.aggregator.scheduler.balance import balances
from bitfleet.aggregator.storage.feed import Change
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Energy, Export, Model
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.threads import running_thread
from bitfleet.protocol.costs.budget import J_PER_WH
from bitfleet.protocol.wire.envelope import AGGREGATOR
from bitfleet.protocol.wire.messages import TELEMETRY_S

CALM_S: Final = 1.0
"""Changes within a second are published together."""
SHARE: Final = 0.05
"""The maximum fraction of time spent on health checks. One takes 0.1 s for thousands of devices."""
REPEAT_INTERVALS: Final = 1.5
"""All states are repeated after this many telemetry intervals: 45 s, or longer in large fleets."""
EXPIRY_INTERVALS: Final = 4
"""A state expires after this many telemetry intervals, which allows for one lost repetition."""
EXPIRY_S: Final = int(EXPIRY_INTERVALS * TELEMETRY_S)
RENEW_INTERVALS: Final = 10
"""Energy and charge change without an event, so all states are read again after this many intervals: five minutes."""
HEARTBEAT_S: Final = 5.0
"""New sensors are unavailable for at most this long."""
PREFIXES_FILE: Final = "home-assistant-prefixes"
STATE_AT_MOST: Final = 255
"""Home Assistant's maximum length for a state."""
MJ: Final = 1e-3

log = logging.getLogger("bitfleet.aggregator")

NONE: Final = "none"

Announce = Callable[[str, bytes], object]


@dataclass(frozen=True, slots=True)
class Sensor:
    """A sensor's key in the state message, its display name, and extra fields for discovery."""

    key: str
    name: str
    more: dict[str, str]


SENSORS: Final = (
    Sensor("state", "State", {"icon": "mdi:lan-connect"}),
    Sensor("problem", "Problem", {"icon": "mdi:alert-circle-outline"}),
    Sensor("doing", "Doing", {"icon": "mdi:progress-wrench"}),
    Sensor("precision", "Precision", {"icon": "mdi:numeric"}),
    Sensor("model_version", "Model version", {"icon": "mdi:tag"}),
    Sensor("accuracy", "Accuracy", {"unit_of_measurement": "%", "state_class": "measurement"}),
    Sensor(
        "energy",
        "Energy of rounds",
        {"unit_of_measurement": "J", "device_class": "energy", "state_class": "total_increasing"},
    ),
    Sensor("energy_day", "Energy of rounds in 24 h", {"unit_of_measurement": "J", "state_class": "measurement"}),
    Sensor(
        "spent",
        "Energy",
        {"unit_of_measurement": "Wh", "device_class": "energy", "state_class": "total_increasing"},
    ),
    *(
        Sensor(f"{use}_day", f"{use.capitalize()} in 24 h", {"unit_of_measurement": "J", "state_class": "measurement"})
        for use in USES
    ),
    Sensor("pictures_day", "Pictures in 24 h", {"icon": "mdi:image-multiple", "state_class": "measurement"}),
    Sensor("budget_used", "Budget used", {"unit_of_measurement": "%", "state_class": "measurement"}),
    Sensor("charge", "Battery", {"unit_of_measurement": "%", "device_class": "battery", "state_class": "measurement"}),
    Sensor("days_left", "Battery life", {"unit_of_measurement": "d", "device_class": "duration"}),
)
FLEET_SENSORS: Final = (
    Sensor("problems", "Problems", {"icon": "mdi:alert-circle-outline", "state_class": "measurement"}),
    Sensor("first_problem", "First problem", {"icon": "mdi:alert-circle-outline"}),
)


class HomeAssistant:
    """Publishes devices to Home Assistant in its own thread, so that rounds never wait for it.

    `prefix` is Home Assistant's discovery prefix. If it is empty, nothing is published, and what was published under
    the `earlier` ones is removed. `announce` publishes a retained message, and removes it if it is empty. `broadcast`
    publishes a message that is not retained.
    """

    def __init__(
        self,
        prefix: str,
        fleet: FleetContext,
        announce: Announce,
        broadcast: Announce = lambda *_: None,
        earlier: Sequence[str] = (),
    ) -> None:
        self._prefix = prefix
        self._fleet = fleet
        self._announce = announce
        self._broadcast = broadcast
        self._earlier = earlier
        self._due: set[str] = set()
        self._all = True
        self._calm_s = CALM_S
        self._woken = threading.Event()
        self._stopping = threading.Event()
        self._lock = threading.Lock()
        self._states = dict[str, dict[str, Any]]()
        """The last published state of each device."""
        self._retained = set[str]()
        self._expiry_s = EXPIRY_S
        self.states_topic = f"{fleet.topics.root}/ha"

    @contextmanager
    def running(self) -> Iterator[Self]:
        """Publish changes for as long as the block runs."""
        with running_thread("home-assistant", self._run, self._stopping, self._woken):
            yield self

    def tell(self, change: Change) -> None:
        """Queue a change for publishing. Thread-safe."""
        if change.kind in {"device", "update"}:
            with self._lock:
                self._due.add(change.facts["device"])
            self._woken.set()
        elif change.kind in {"round", "fleet"}:
            self._woken.set()
        elif change.kind == "model":
            self.everything()

    def everything(self) -> None:
        """Publish every device again: the broker may have lost them."""
        self._all = True
        self._woken.set()

    def on_retained(self, device: str) -> None:
        """Record that the broker retains a state for this device, possibly left over from an earlier fleet."""
        with self._lock:
            self._retained.add(device)
        if not self._prefix:
            self._woken.set()

    def _run(self) -> None:
        repeated_s = renewed_s = time.monotonic()
        while not self._stopping.is_set():
            repeat_at_s = repeated_s + REPEAT_INTERVALS * self._fleet.presence.interval_s
            if self._prefix:
                self._broadcast(_heartbeat(self.states_topic), b"online")
            is_woken = self._woken.wait(min(HEARTBEAT_S, repeat_at_s - time.monotonic()))
            if not is_woken and time.monotonic() < repeat_at_s:
                continue
            self._stopping.wait(self._calm_s)
            self._woken.clear()
            if not self._prefix:
                self._remove_leftovers()
                repeated_s = time.monotonic()
                continue
            with self._lock:
                due = self._due
                self._due = set()
            expiry_s = int(EXPIRY_INTERVALS * self._fleet.presence.interval_s)
            whole = self._all or expiry_s != self._expiry_s
            self._all = False
            self._expiry_s = expiry_s
            if repeats := time.monotonic() >= repeat_at_s:
                repeated_s = time.monotonic()
            if time.monotonic() >= renewed_s + RENEW_INTERVALS * self._fleet.presence.interval_s:
                renewed_s = time.monotonic()
                due |= self._states.keys()
            try:
                self._publish_all(None if whole else due)
                if repeats:
                    self._repeat_states()
                    self._remove_leftovers()
            except Exception as error:  # noqa: BLE001 (the next turn tries again)
                self._all = True
                log.error("Home Assistant was not updated: %s", error)  # noqa: TRY400 (no traceback needed)

    def _repeat_states(self) -> None:
        for device, state in self._states.items():
            self._announce(self.topics(device)[1], _json(state))

    def _remove_leftovers(self) -> None:
        if self._fleet.rival.warning:
            return  # they may be the other aggregator's devices
        with self._lock:
            found = self._retained
            self._retained = set()
        for device, prefix in product(found, self._earlier):
            self._announce(self.topics(device, prefix)[0], b"")
        for device in found - self._states.keys() - ({AGGREGATOR} if self._prefix else set()):
            self._remove(device)

    def _remove(self, device: str) -> None:
        self._states.pop(device, None)
        config, state = self.topics(device)
        for topic in (config, state) if self._prefix else (state,):
            self._announce(topic, b"")

    def _publish_all(self, due: set[str] | None) -> None:
        with self._fleet.store.reading() as session:
            began_s = time.monotonic()
            found = [
                problem for problem in health.current(session, self._fleet) if problem.severity is not Severity.INFO
            ]
            self._calm_s = max(CALM_S, (time.monotonic() - began_s) / SHARE)
            self._publish_fleet(found)
            of_devices = {name: problem.kind for problem in reversed(found) for name in problem.devices}
            if due is not None:  # problems can appear and disappear without any change to the device
                due |= {name for name, state in self._states.items() if state["problem"] != of_devices.get(name, NONE)}
            meant = select(Device) if due is None else select(Device).where(Device.id.in_(due))
            for device in session.scalars(meant):
                session.enter(device.job)
                self._publish(session, device, of_devices.get(device.id, ""))

    def _publish_fleet(self, problems: Sequence[Problem]) -> None:
        fleet = self._fleet.topics.fleet
        config, state = self.topics(AGGREGATOR)
        about = {"name": f"bitfleet {fleet}", "model": "aggregator"}
        first = problems[0].summary[:STATE_AT_MOST] if problems else NONE
        self._announce(
            config, _json(_discovery(unique(fleet, AGGREGATOR), about, FLEET_SENSORS, state, self._expiry_s))
        )
        self._announce(state, _json({"problems": len(problems), "first_problem": first}))

    def _publish(self, session: JobSession, device: Device, problem: str) -> None:
        config, state = self.topics(device.id)
        if device.revoked:
            self._remove(device.id)
            return
        self._states[device.id] = {"problem": problem or NONE, **state_of(session, device, self._fleet.clock())}
        self._announce(config, _json(discovery(self._fleet.topics.fleet, device, state, self._expiry_s)))
        self._announce(state, _json(self._states[device.id]))

    def topics(self, device: str, prefix: str = "") -> tuple[str, str]:
        """Return a device's discovery topic and state topic."""
        name = unique(self._fleet.topics.fleet, device)
        return f"{prefix or self._prefix}/device/{name}/config", f"{self.states_topic}/{device}"


def earlier_prefixes(state_dir: Path, prefix: str) -> list[str]:
    """Record the discovery prefix, and return the others that this aggregator has used."""
    file = state_dir / PREFIXES_FILE
    known = list[str]()
    with suppress(OSError):
        known = file.read_text(encoding="utf-8", errors="replace").split()
    if prefix and prefix not in known:
        with suppress(OSError):  # a full disk must not stop the start
            write_atomic(file, "\n".join([*known, prefix]).encode())
    return [each for each in known if each != prefix]


def _heartbeat(states_topic: str) -> str:
    return f"{states_topic}/{AGGREGATOR}/online"


def unique(fleet: str, device: str) -> str:
    """Return an id that is unique within Home Assistant."""
    return f"bitfleet_{fleet}_{device}"


def discovery(fleet: str, device: Device, state_topic: str, expiry_s: int = EXPIRY_S) -> dict[str, Any]:
    """Build the discovery message that describes a device and its sensors."""
    about = {
        "name": device.id,
        "model": device.info_or_blank.processor or "device",
        "sw_version": device.info_or_blank.version or "unknown",
    }
    return _discovery(unique(fleet, device.id), about, SENSORS, state_topic, expiry_s)


def _discovery(
    name: str, about: dict[str, str], sensors: Sequence[Sensor], state_topic: str, expiry_s: int
) -> dict[str, Any]:
    return {
        "device": {"identifiers": [name], "manufacturer": "bitfleet", **about},
        "origin": {"name": "bitfleet"},
        "state_topic": state_topic,
        "availability_topic": _heartbeat(state_topic.rpartition("/")[0]),
        "components": {
            sensor.key: {
                "platform": "sensor",
                "unique_id": f"{name}_{sensor.key}",
                "name": sensor.name,
                "value_template": f"{{{{ value_json.{sensor.key} }}}}",
                "expire_after": expiry_s,
                **sensor.more,
            }
            for sensor in sensors
        },
    }


def state_of(session: JobSession, device: Device, now: float) -> dict[str, Any]:
    """Return the sensor values. Unknown ones are None."""
    version = device.report.model_version
    precision = deployed.precisions(session, [device])[device.id] or device.precision
    export = session.get(Export, (version, precision))
    accuracy = export.accuracy if export else None
    if (model := session.get(Model, version)) and (record := evaluation.accuracy_of(session, None, model)):
        accuracy = device_accuracy.accuracy_on(device, model, record)
    spent_mj = session.scalar(select(func.sum(Energy.energy_mj)).where(Energy.device == device.id)) or 0.0
    return {
        "state": device.status,
        "doing": device.report.lifecycle.lower() or None,
        "precision": precision or None,
        "model_version": version or None,
        "accuracy": None if accuracy is None else round(100 * accuracy, 2),
        "energy": round(MJ * spent_mj, 3),
        "energy_day": round(MJ * spent_in_a_day_mj(session, device.id, now), 3),
        **_account_state(session, device, now),
    }


def _account_state(session: JobSession, device: Device, now: float) -> dict[str, Any]:
    balance = balances(session, [device], now)[device.id]
    spent_mj = fsum(total.energy_mj for total in whole_history(session, device.id).energy)
    return {
        "spent": round(MJ * spent_mj / J_PER_WH, 3),
        **{f"{use}_day": round(getattr(balance.spent, f"{use}_j"), 1) for use in USES},
        "pictures_day": round(balance.spent.pictures),
        "budget_used": None if balance.used is None else round(100 * balance.used),
        "charge": balance.charge_percent,
        "days_left": None if balance.days_left is None else round(balance.days_left, 1),
    }


def _json(value: dict[str, Any]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()
