"""The settings that a command works with: the file, the options, and what the state folder adds."""

from dataclasses import replace
from pathlib import Path

from edge._finding import find_settings, installed_state
from edge.config import Config, default_state_dir
from edge.storage._permissions import Access, keep_new_files_private, require_access
from edge.storage.files import CAMERA_PICTURES, JOURNAL_FILE, act_as_owner
from edge.storage.journal import read_record


def settings_of(
    config: Path | None,
    state: Path | None = None,
    device: str | None = None,
    aggregator: str | None = None,
    **others: float | str | Path | None,
) -> Config:
    """Find the settings, apply the options and switch to the state folder's owner. Raises ConfigError or NoAccess.

    The aggregator defaults to the one that the device joined, and the pictures to those of its camera.
    """
    return as_agent(find_settings(config, state, device=device, aggregator=aggregator, **others))


def own_unless_named(config: Path | None, state: Path | None) -> Path | None:
    """Return the `--state` of a command that sets up something new, which must not take over an installed agent."""
    return state if config or state else default_state_dir()


def as_agent(settings: Config) -> Config:
    """Like `settings_of`, for settings that have been found."""
    require_access(settings.state_dir, Access.FULL)
    act_as_owner(settings.state_dir)
    keep_new_files_private(settings.state_dir)
    if settings.data is None and _had_camera(settings.state_dir):
        settings = replace(settings, data=settings.state_dir / CAMERA_PICTURES)
    joined = read_record(settings.state_dir / JOURNAL_FILE).aggregator
    return settings if settings.aggregator or not joined else replace(settings, aggregator=joined)


def _had_camera(state_dir: Path) -> bool:
    """The package creates an empty folder for a camera's pictures, also on a board without one."""
    pictures = state_dir / CAMERA_PICTURES
    return pictures.is_dir() and (state_dir != installed_state() or any(pictures.iterdir()))
