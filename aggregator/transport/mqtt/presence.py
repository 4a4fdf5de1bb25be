"""Who is present at the broker: which devices are alive, and whether a second aggregator uses the fleet's name.

A last will is not enough to detect a lost device: a broker that is killed forgets all wills, and may come back with
retained messages that still say "online". Times are monotonic and kept in memory, so neither a wrong clock nor a
restored database makes a device look alive.
"""

import logging
import time
from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.common.spelling import spell
from bitfleet.protocol.wire.envelope import Envelope, Stamp
from bitfleet.protocol.wire.messages import NEEDS_OPERATOR, TELEMETRY_S

SILENT_INTERVALS: Final = 2.5
"""A device is offline after this many silent telemetry intervals, which allows for one lost message."""
SETTLING_INTERVALS: Final = 1.5
"""The same limit after the aggregator connects. By then a device has reconnected too, or sent telemetry."""
GRACE_S: Final = 60.0
"""How long a round waits for a device after its last sign of life: enough to restart an agent or reboot a board."""
REORDERED_S: Final = 2.0
"""Brokers preserve order only within a topic, so a device's last messages may arrive after its will."""

ANSWER_EVERY_S: Final = 5.0
"""Limits replies, which two aggregators would otherwise exchange as fast as they can."""
RECENT_S: Final = 30.0
SHORT_S: Final = 10.0
SHORT_CONNECTIONS: Final = 3
"""A broker restart cannot explain this many consecutive connections shorter than `SHORT_S`."""
REMEDY: Final = "stop one of them, or give it another fleet name (--fleet) or broker (--broker)"

log = logging.getLogger("bitfleet.aggregator")


class Presence:
    """Tracks signs of life. Only the coordinator writes; any thread may read `is_settling` and `grace_left_s`.

    Attributes:
        interval_s: how often devices send telemetry.
        own_broker: whether the broker starts with the aggregator, so that no connection outlives a restart.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self.interval_s = TELEMETRY_S
        self.own_broker = False
        self._connected_s = self._settled_s = -inf
        self._due_s = dict[str, float]()
        self._heard_s = dict[str, float]()
        self._left_s = dict[str, float]()
        self._awaited = set[str]()

    def start(self, expected: Iterable[str]) -> None:
        """Wait for the devices that were online when the aggregator stopped."""
        self._due_s = dict.fromkeys(expected, inf)
        self.on_connected()
        self.on_disconnected()

    def on_connected(self) -> None:
        self._connected_s = self._monotonic()
        self._settled_s = self._connected_s + SETTLING_INTERVALS * self.interval_s
        self._due_s = dict.fromkeys(self._due_s, self._settled_s)
        self._awaited = set(self._due_s)

    def on_disconnected(self) -> None:
        self._connected_s = inf
        latest_s = self._monotonic() + SILENT_INTERVALS * self.interval_s
        self._due_s = {device: min(due_s, latest_s) for device, due_s in self._due_s.items()}

    def on_heard(self, device: str, at_s: float, *, sends_telemetry: bool) -> None:
        """Record a sign of life. A client without telemetry stays online until its will arrives or we disconnect."""
        self._heard_s[device] = at_s
        self._due_s[device] = at_s + SILENT_INTERVALS * self.interval_s if sends_telemetry else inf
        self._awaited.discard(device)

    def on_will(self, device: str, at_s: float) -> None:
        # Mark the device overdue instead of forgetting it, in case the transaction that stores the will fails.
        self._due_s[device] = self._heard_s[device] = self._left_s[device] = at_s
        self._awaited.discard(device)

    def predates_will(self, device: str, at_s: float) -> bool:
        """Whether a message that arrived at `at_s` may have been sent before the device disconnected."""
        return at_s <= self._left_s.get(device, -inf) + REORDERED_S

    def has_spoken(self, device: str) -> bool:
        """Whether a device was heard from on this connection, and recently."""
        return device in self._due_s and device not in self._awaited

    def overdue(self, at_s: float) -> list[str]:
        return [device for device, due_s in self._due_s.items() if due_s <= at_s]

    def forget(self, devices: Iterable[str]) -> None:
        for device in devices:
            del self._due_s[device]
            self._awaited.discard(device)

    @property
    def is_settling(self) -> bool:
        """Whether we are still waiting to hear from devices that were online before this connection."""
        return bool(self._awaited)

    def grace_left_s(self, device: str) -> float:
        """How much longer rounds wait for an offline device; infinite without a connection to the broker."""
        last_s = max(self._heard_s.get(device, -inf), self._connected_s)
        return max(0.0, max(last_s + GRACE_S, self._settled_s) - self._monotonic())


class FleetNameTaken(AggregatorError):
    """Another aggregator serves a fleet of this name on the broker."""


class Rival:
    """Detects another aggregator with the same fleet name. Only the coordinator writes; any thread may read `warning`.

    Both publish their state on one topic, and each answers the other's "online" with its own. A retained message proves
    nothing, since its sender may be long gone, but a second one soon after does. An aggregator without devices then
    stops. One with devices never does, because any client of the broker can send such messages.

    Two copies of one state folder also share a client id, so the broker disconnects them in turn.
    """

    def __init__(self, fleet: str, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._fleet = fleet
        self._monotonic = monotonic
        self._seen_s = self._warned_s = self._answered_s = self._connected_s = -inf
        self._short_connections = 0
        self._warning = ""
        self._owes_answer = False

    @property
    def warning(self) -> str:
        """The warning to show. Empty if there was no recent sign of another aggregator."""
        return self._warning if self._monotonic() - self._warned_s < RECENT_S else ""

    def on_online(self, *, retained: bool) -> bool:
        """Record another aggregator's "online". Return whether it is alive and keeps using the name."""
        insists = not retained and self._monotonic() - self._seen_s < RECENT_S
        self._seen_s = self._monotonic()
        self._owes_answer |= not retained
        if insists:
            self._warn(f"Another aggregator uses the fleet name {self._fleet!r} on this broker")
        return insists

    def on_offline(self) -> None:
        self._seen_s = self._warned_s = self._answered_s = -inf
        self._owes_answer = True

    def take_answer(self) -> bool:
        """Whether to publish this aggregator's state again now."""
        is_due = self._owes_answer and self._monotonic() - self._answered_s >= ANSWER_EVERY_S
        if is_due:
            self._owes_answer, self._answered_s = False, self._monotonic()
        return is_due

    def on_connected(self) -> None:
        is_short = self._monotonic() - self._connected_s < SHORT_S
        self._short_connections = self._short_connections + 1 if is_short else 0
        self._connected_s = self._monotonic()
        if self._short_connections >= SHORT_CONNECTIONS:
            self._warn(
                "The broker ends every connection within seconds: another aggregator probably runs with a copy of"
                " this fleet's state"
            )

    def _warn(self, warning: str) -> None:
        if warning != self.warning:
            log.warning("%s; %s", warning, REMEDY)
        self._warning, self._warned_s = warning, self._monotonic()


# --- two devices that share a name and key, for example because a card or state folder was copied ---
# Each message carries an increasing stamp (BF-016) and the time of signing. If a message has a lower stamp than an
# earlier one but was signed later, it must come from a second device.

MARGIN_MS: Final = 2000
"""Messages that a device signs at the same moment may arrive in either order."""
DUPLICATE_RECENT_S: Final = 600.0
DUPLICATE_NOTE: Final = (
    f"{NEEDS_OPERATOR}two devices use this name and key, perhaps from a copied card or state folder; on one of them run"
    f" {spell('leave --new-key')}, and join under another name (--device)"
)


class Duplicates:
    """Remembers the highest stamp of each device, as long as the aggregator runs."""

    def __init__(self) -> None:
        self._newest: dict[str, tuple[Stamp, int]] = {}
        self._found_s: dict[str, float] = {}

    def recently(self, device: str, now_s: float) -> bool:
        """Return whether a duplicate of the device was detected within `DUPLICATE_RECENT_S`."""
        return now_s - self._found_s.get(device, -DUPLICATE_RECENT_S) < DUPLICATE_RECENT_S

    def found_by(self, heard: Envelope, now_s: float) -> bool:
        """Return whether a verified message reveals a duplicate. Logs a warning once per name."""
        stamp, time_ms = self._newest.get(heard.sender, (heard.stamp, heard.time_ms))
        if heard.stamp >= stamp:
            self._newest[heard.sender] = heard.stamp, heard.time_ms
            return False
        found = heard.time_ms > time_ms + MARGIN_MS
        if found:
            if heard.sender not in self._found_s:
                log.warning("device %s %s", heard.sender, DUPLICATE_NOTE)
            self._found_s[heard.sender] = now_s
        return found
