"""What an agent tells the users of its shared state folder, who can read neither its settings nor its key."""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any, Final

from bitfleet.edge.storage.files import PUBLIC_FOLDER, write_public

_SETTINGS_FILE: Final = f"{PUBLIC_FOLDER}/settings.json"
_FLEET_FILE: Final = f"{PUBLIC_FOLDER}/fleet.json"
SETTINGS: Final = (
    "aggregator",
    "data",
    "device",
    "idle_w",
    "max_latency_ms",
    "max_temperature_c",
    "meter",
    "metered_mb_per_month",
    "provider",
    "sleep_s",
    "threads",
)
"""None of these names a program, because the agent must not choose what its users run."""


@dataclass(frozen=True, slots=True)
class FleetContact:
    """All that it takes to ask the aggregator for the ladder's files. The key and the signature are in hex.

    Attributes:
        ladder_signature: the device's signature of that request, which allows no other.
    """

    url: str
    fleet: str
    device: str
    server_key: str
    ladder_signature: str


def write_settings(state_dir: Path, values: Mapping[str, Any]) -> None:
    write_if_changed(state_dir / _SETTINGS_FILE, json.dumps(values, indent=1, default=str).encode())


def read_settings(state_dir: Path) -> dict[str, Any]:
    """Return none if the file is missing or damaged."""
    values = _read_json(state_dir / _SETTINGS_FILE)
    return {key: values[key] for key in SETTINGS if key in values}


def write_contact(state_dir: Path, contact: FleetContact) -> None:
    write_if_changed(state_dir / _FLEET_FILE, json.dumps(asdict(contact), indent=1).encode())


def read_contact(state_dir: Path) -> FleetContact | None:
    """Return None before the device has joined."""
    values = _read_json(state_dir / _FLEET_FILE)
    with suppress(KeyError):
        return FleetContact(*(str(values[each.name]) for each in fields(FleetContact)))
    return None


def write_if_changed(path: Path, data: bytes) -> None:
    """A device that sleeps starts its agent many times a day."""
    with suppress(FileNotFoundError):
        if path.read_bytes() == data:
            return
    write_public(path, data)


def _read_json(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}
