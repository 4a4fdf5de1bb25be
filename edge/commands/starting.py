"""How a command starts an agent or a camera: with which settings, and for how long. It does not load typer."""

import sys
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from bitfleet.edge.settings import finding
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import Config, default_state_dir
from bitfleet.edge.settings.finding import AgentStart, find_agent, installed_state
from bitfleet.edge.storage.files import CAMERA_PICTURES, JOURNAL_FILE, MEMBERSHIP_FILE, act_as_owner
from bitfleet.edge.storage.journal import read_record
from bitfleet.edge.storage.permissions import Access, keep_new_files_private, require_access
from bitfleet.edge.system.power import schedule
from bitfleet.edge.system.power.supply import Battery, own_shortfall
from bitfleet.edge.system.waiting import READY, notify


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
    start = finding.prepare_start(state_dir, replace(given, unset=unset, defaults=defaults), folder)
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


# --- The agent's part of a wake (`--once`) ---
# Most wakes do not synchronize, and never load the agent.


def check_sleep(sleep_s: float | None, *, once: bool) -> None:
    if sleep_s is not None and not once:
        raise ConfigError("--sleep: expected only with --once")


def warn_of_budget(settings: Config, *, once: bool) -> None:
    """Only a warning, because a device that has stopped cannot be given another budget."""
    if short := own_shortfall(settings, has_timer=once):
        print(f"warning: {short}", file=sys.stderr, flush=True)


def wake(start: AgentStart, token: str | None = None) -> None:
    """`run --once`. Raises like `edge.agent.service.serve`."""
    notify(READY)
    schedule.report_wake(is_done=False)
    battery = Battery(start.settings)
    battery.look()
    synchronize(start, battery, token)
    end_wake(battery)


def synchronize(start: AgentStart, battery: Battery, token: str | None = None) -> None:
    """Run the agent until it has nothing left to do, if that is due or the device has to join."""
    settings = start.settings
    has_joined = (settings.state_dir / MEMBERSHIP_FILE).exists() and token is None
    if has_joined and not schedule.must_connect(settings, battery.next_sleep_s):
        schedule.skip_wake(settings.state_dir, battery.next_sleep_s)
        return
    from bitfleet.edge.agent.service import serve  # noqa: PLC0415

    serve(start, token, once=True)


def end_wake(battery: Battery) -> None:
    if battery.next_sleep_s:
        print(f"next wake in {battery.next_sleep_s:.0f} s", file=sys.stderr)
    schedule.report_wake(is_done=True)
