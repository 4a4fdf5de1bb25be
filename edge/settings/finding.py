"""Finds the agent that a command or a program means, and its settings: those given, and those that it remembers.

The first of these agents wins:

1. the one that `--config` or `--state` names, or their environment variables;
2. the user's own, if it has joined a fleet. A failed attempt or a camera does not hide the installed one;
3. the one that a card, the Debian package or the Jetson's installer has installed.
"""

import logging
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from bitfleet.common.files.remembered import MEMORY_FILE, Given, Memory, Rules, Start, combine, flatten, read_memory
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.os_errors import describe
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import (
    Config,
    default_state_dir,
    given_options,
    parse_config,
    read_toml,
    usable_config,
)
from bitfleet.edge.storage import permissions
from bitfleet.edge.storage.files import INSTALLED_SETTINGS, INSTALLED_STATE, MEMBERSHIP_FILE
from bitfleet.edge.storage.permissions import Access, access_to

# --- The settings of a start ---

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


def prepare_start(state_dir: Path, given: Given, folder: str = "") -> AgentStart:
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


# --- Finding the agent ---

CONFIG_VARIABLE: Final = "BITFLEET_EDGE_CONFIG"
STATE_VARIABLE: Final = "BITFLEET_EDGE_STATE"
_ROOT_VARIABLE: Final = "_BITFLEET_SYSTEM_ROOT"
"""Keeps tests away from an agent that is installed on the developer's machine."""


def installed_settings() -> Path:
    return Path(os.environ.get(_ROOT_VARIABLE, "/"), INSTALLED_SETTINGS.relative_to("/"))


def installed_state() -> Path:
    return Path(os.environ.get(_ROOT_VARIABLE, "/"), INSTALLED_STATE.relative_to("/"))


def has_installed_agent() -> bool:
    return os.access(installed_settings(), os.F_OK) and os.access(installed_state(), os.F_OK)


def is_named_by_environment() -> bool:
    return bool(os.environ.get(CONFIG_VARIABLE) or os.environ.get(STATE_VARIABLE))


def find_settings(config: Path | None = None, state: Path | None = None, **options: Any) -> Config:
    """Return that agent's settings, overridden by the options that are not None. Raises ConfigError or SettingsError.

    Only the agent's own user gets the settings that it remembers, because these can name programs. Users who cannot
    read its settings file get what the agent has published. `require_access` tells what they may do.
    """
    state_dir, given = find_agent(config, state, options)
    return prepare_start(state_dir, replace(given, defaults=not _is_own(state_dir))).settings


def find_agent(config: Path | None, state: Path | None, options: Mapping[str, Any]) -> tuple[Path, Given]:
    """Return that agent's state folder, and the settings that were given for it. Raises ConfigError."""
    if config is None and state is None:
        config = _from_environment(CONFIG_VARIABLE)
        state = _from_environment(STATE_VARIABLE)
    if config is None and state is None and has_installed_agent() and not _has_own_agent():
        config = installed_settings()
    if config == installed_settings() and has_installed_agent() and not os.access(config, os.R_OK):
        config = None
        state = state or installed_state()
    given = given_options(options)
    if config is None and state is not None and access_to(state) is Access.USER:
        given = _published_settings(state) | given
    from_file = flatten(read_toml(config)) if config else {}
    named = state or from_file.get("state_dir")
    state_dir = parse_config({} if named is None else {"state_dir": named}).state_dir
    return state_dir, Given(file=config, from_file=from_file, options=given)


def _is_own(folder: Path) -> bool:
    with suppress(OSError):
        return folder.stat().st_uid == os.geteuid()
    return False


def _from_environment(variable: str) -> Path | None:
    return Path(value) if (value := os.environ.get(variable)) else None


def _has_own_agent() -> bool:
    with suppress(ConfigError):  # a user without a home folder
        return os.access(default_state_dir() / MEMBERSHIP_FILE, os.F_OK)
    return False


def _published_settings(state: Path) -> dict[str, Any]:
    """Leave out pictures that are private, and values that only a newer agent understands."""
    usable = {}
    for key, value in permissions.read_public_settings(state).items():
        with suppress(ConfigError):
            parse_config({"state_dir": state, key: value})
            if key != "data" or os.access(value, os.R_OK):
                usable[key] = value
    return usable
