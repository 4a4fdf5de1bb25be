"""The settings with which an agent or a camera starts: those that it is given, and those that it remembers."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from bitfleet.common.files.remembered import MEMORY_FILE, Given, Memory, Rules, Start, combine, read_memory
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.os_errors import describe
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import Config, read_toml, usable_config

_REPLACED: Final = {
    "budget_j_per_day": ("budget",),
    "camera.source": ("camera.more",),
    "camera.command": ("camera.source",),
}

log = logging.getLogger(__name__)


def _opens_page(key: str, value: Any) -> bool:
    if key == "camera.page_host":
        return value not in ("127.0.0.1", "::1")
    return (key, value) == ("camera.page_tls", "off")


RULES: Final = Rules(
    read=read_toml,
    paths=("data", "token_file", "release_key", "helper_roster"),
    once=("state_dir", "camera.network"),
    passing=("sleep_s",),
    opens=_opens_page,
    replaces=lambda key, _: _REPLACED.get(key, ()),
    optional=("camera.*",),
)


@dataclass
class AgentStart:
    """Checked settings, and the memory of them that belongs in `folder`. `start` is None once `remember` has run."""

    settings: Config
    start: Start | None = None
    folder: Path = Path()

    def store(self) -> None:
        """Raises OSError. It writes only a change, since a device that sleeps starts many times a day."""
        if self.start is not None and self.start.memory != self.start.last:
            write_atomic(self.folder / MEMORY_FILE, self.start.memory.to_bytes())

    def remember(self, inform: Callable[[str], object] = log.info, warn: Callable[[str], object] = log.warning) -> None:
        """Report what has changed, and store the settings. A full disk does not stop the start."""
        if self.start is None:
            return
        for line in self.start.warnings:
            warn(line)
        for line in self.start.describe_changes():
            inform(f"settings: {line}")
        try:
            self.store()
        except OSError as error:
            warn(f"the next start will not have these settings: {describe(error)}")
        self.start = None


def prepare(state_dir: Path, given: Given, folder: str = "") -> AgentStart:
    """Combine the given settings with the memory in this folder of the state. Raises ConfigError or SettingsError."""
    start = combine(given, read_memory(state_dir / folder, given), RULES)
    table = start.table | {"state_dir": state_dir}
    if _has_camera(start.memory):
        table.setdefault("camera", {})
    try:
        return AgentStart(usable_config(table), start, state_dir / folder)
    except ConfigError as error:
        raise ConfigError(start.explain(error)) from error


def _has_camera(memory: Memory) -> bool:
    """The file's table turns the camera on, even if none of its keys applies."""
    return any(key.startswith("camera.") and key not in memory.options for key in memory.from_file)
