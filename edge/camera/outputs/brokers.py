"""Follows the setting `mqtt`, and removes the entities from a broker that the camera no longer uses.

The broker that has them is stored, since the setting may change while the camera is stopped.
"""

import json
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.camera.outputs.discovery import Topics
from bitfleet.edge.camera.outputs.home_assistant import HomeAssistant, new_sender
from bitfleet.edge.camera.outputs.states import State
from bitfleet.edge.connection.mqtt import Address
from bitfleet.edge.settings.camera import CameraConfig

FILE: Final = "announced.json"
GIVE_UP_S: Final = 600.0
"""How long a former broker is tried. It may be gone for good."""

Place = tuple[str, Topics]


def announced(folder: Path) -> Place | None:
    """Return the URL and topics at which Home Assistant has the camera's entities."""
    with suppress(OSError, ValueError, TypeError):
        url, prefix, device = map(str, json.loads((folder / FILE).read_bytes()))
        Address.parse(url)
        return url, Topics(prefix, device)
    return None


class Brokers:
    """`current` is None without a broker."""

    def __init__(self, folder: Path, device: str, fleet: str, sleep_s: float = 0.0) -> None:
        self._sleep_s = sleep_s
        self._file = folder / FILE
        self._device = device
        self._fleet = fleet
        self._place = announced(folder)
        self.current: HomeAssistant | None = None
        self._former: HomeAssistant | None = None
        self._give_up_at_s = 0.0
        self._sender = new_sender()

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
