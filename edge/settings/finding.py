"""Finds the agent that a command or a program means. The first of these wins.

1. the one that `--config` or `--state` names, or their environment variables;
2. the user's own, if it has joined a fleet. A failed attempt or a camera does not hide the installed one;
3. the one that a card, the Debian package or the Jetson's installer has installed.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from bitfleet.common.files.remembered import Given, flatten
from bitfleet.edge.settings import starting
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import Config, default_state_dir, given_options, parse_config, read_toml
from bitfleet.edge.storage import public
from bitfleet.edge.storage.files import INSTALLED_STATE, MEMBERSHIP_FILE
from bitfleet.edge.storage.permissions import Access, access_to

CONFIG_VARIABLE: Final = "BITFLEET_EDGE_CONFIG"
STATE_VARIABLE: Final = "BITFLEET_EDGE_STATE"
_ROOT_VARIABLE: Final = "_BITFLEET_SYSTEM_ROOT"
"""Keeps tests away from an agent that is installed on the developer's machine."""


def installed_settings() -> Path:
    return Path(os.environ.get(_ROOT_VARIABLE, "/"), "etc/bitfleet/edge.toml")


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
    return starting.prepare(state_dir, replace(given, defaults=not _is_own(state_dir))).settings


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
    for key, value in public.read_settings(state).items():
        with suppress(ConfigError):
            parse_config({"state_dir": state, key: value})
            if key != "data" or os.access(value, os.R_OK):
                usable[key] = value
    return usable
