"""The settings that the owner can also change on the page. Whichever of page and settings file changed last applies."""

import json
import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import count
from pathlib import Path
from typing import Any, Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.settings.camera import CameraConfig, Region, broker, cameras, regions
from bitfleet.edge.settings.checks import Checks, ConfigError, flag
from bitfleet.protocol.classifier.class_names import simplified

CHECKS: Final[Checks] = {"region": regions, "more": cameras, "mqtt": broker, "mqtt_pictures": flag}
_DAMAGED: Final = (OSError, ValueError, LookupError, TypeError, AttributeError, ConfigError)

Identified = Mapping[str, tuple[Region, str]]
"""Regions by name, each with its ID. That is its first name, so its entities in Home Assistant outlast a renaming."""


class Choices:
    """`config` is the configuration with the owner's choices applied, and `regions` are those in use."""

    def __init__(self, file: Path, config: CameraConfig) -> None:
        self._file = file
        self._configured = config
        self.config = config
        self._regions_file = file.with_name("regions.json")
        self._lock = threading.Lock()
        self._stored: dict[str, Any] = {}
        self.regions: Identified = {}
        with suppress(*_DAMAGED):
            for key, each in json.loads(file.read_bytes()).items():
                if CHECKS[key](each["instead of"]) == getattr(config, key):
                    self.config, self._stored[key] = replace(self.config, **{key: CHECKS[key](each["value"])}), each
        with suppress(*_DAMAGED):
            before = json.loads(self._regions_file.read_bytes())
            self.regions = {name: (regions({name: each})[name], str(id_)) for name, (each, id_) in before.items()}
        self._identify()

    def choose(self, key: str, value: Any) -> None:
        """Store a choice. Raises ValueError if it is invalid, or OSError."""
        with self._lock:
            try:
                value = CHECKS[key](value)
            except ConfigError as error:
                raise ValueError(str(error)) from None
            stored = self._stored | {key: {"value": value, "instead of": getattr(self._configured, key)}}
            write_atomic(self._file, json.dumps(stored, default=asdict).encode())
            self.config = replace(self.config, **{key: value})
            self._stored = stored
            self._identify()

    def _identify(self) -> None:
        before = self.regions
        self.regions = identified(self.config.regions, self.regions)
        if self.regions != before:
            with suppress(OSError):
                write_atomic(self._regions_file, json.dumps(self.regions, default=asdict).encode())


def identified(now: Mapping[str, Region], before: Identified) -> Identified:
    """A new name takes the ID of a region that is gone, if that is the only such change or the two are equal."""
    ids = {name: before[name][1] for name in now if name in before}
    gone = [each for name, each in before.items() if name not in now]
    new = [name for name in now if name not in ids]
    for name in new:
        taken = set(map(simplified, ids.values()))
        inherited = [id_ for region, id_ in gone if region == now[name] or len(gone) == len(new) == 1]
        numbered = (f"{name} {number}" for number in count(2))
        ids[name] = next(id_ for each in (inherited, [name], numbered) for id_ in each if simplified(id_) not in taken)
    return {name: (region, ids[name]) for name, region in now.items()}
