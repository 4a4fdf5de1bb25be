"""The settings that a command works with: the file, the options, and what the state folder adds."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from bitfleet.edge.settings import starting
from bitfleet.edge.settings.config import Config, default_state_dir
from bitfleet.edge.settings.finding import find_agent, installed_state
from bitfleet.edge.settings.starting import AgentStart
from bitfleet.edge.storage.files import CAMERA_PICTURES, JOURNAL_FILE, act_as_owner
from bitfleet.edge.storage.journal import read_record
from bitfleet.edge.storage.permissions import Access, keep_new_files_private, require_access


def settings_of(config: Path | None, state: Path | None = None, **options: float | str | Path | None) -> Config:
    """Like `start_of`, for a command that does not change what the agent remembers."""
    return start_of(config, state, options).settings


def start_of(
    config: Path | None,
    state: Path | None,
    options: Mapping[str, Any],
    *,
    unset: Collection[str] = (),
    defaults: bool = False,
    folder: str = "",
) -> AgentStart:
    """Find the settings, apply the options and switch to the state folder's owner.

    The aggregator defaults to the one that the device joined, and the pictures to those of its camera. `folder` is
    where in the state folder this program keeps its memory.

    Raises:
        ConfigError, SettingsError, NoAccess: the message says what to do.
    """
    state_dir, given = find_agent(config, state, options)
    require_access(state_dir, Access.FULL)
    act_as_owner(state_dir)
    keep_new_files_private(state_dir)
    start = starting.prepare(state_dir, replace(given, unset=unset, defaults=defaults), folder)
    settings = start.settings
    if settings.data is None and _had_camera(state_dir):
        settings = replace(settings, data=state_dir / CAMERA_PICTURES)
    aggregator = settings.aggregator or read_record(state_dir / JOURNAL_FILE).aggregator
    return replace(start, settings=replace(settings, aggregator=aggregator))


def own_unless_named(config: Path | None, state: Path | None) -> Path | None:
    """Return the `--state` of a command that sets up something new, which must not take over an installed agent."""
    return state if config or state else default_state_dir()


def _had_camera(state_dir: Path) -> bool:
    """The package creates an empty folder for a camera's pictures, also on a board without one."""
    pictures = state_dir / CAMERA_PICTURES
    return pictures.is_dir() and (state_dir != installed_state() or any(pictures.iterdir()))
