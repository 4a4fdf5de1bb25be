"""`--once`: the agent's part of a wake. Most wakes do not synchronize, and never load the agent."""

import sys

from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import Config
from bitfleet.edge.settings.starting import AgentStart
from bitfleet.edge.storage.files import MEMBERSHIP_FILE
from bitfleet.edge.system.power import wakes
from bitfleet.edge.system.power.battery import Battery
from bitfleet.edge.system.power.shortfall import own_shortfall
from bitfleet.edge.system.waiting import READY, notify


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
    wakes.report(is_done=False)
    battery = Battery(start.settings)
    battery.look()
    synchronize(start, battery, token)
    end_wake(battery)


def synchronize(start: AgentStart, battery: Battery, token: str | None = None) -> None:
    """Run the agent until it has nothing left to do, if that is due or the device has to join."""
    settings = start.settings
    has_joined = (settings.state_dir / MEMBERSHIP_FILE).exists() and token is None
    if has_joined and not wakes.must_connect(settings, battery.next_sleep_s):
        wakes.skip(settings.state_dir, battery.next_sleep_s)
        return
    from bitfleet.edge.agent.service import serve  # noqa: PLC0415

    serve(start, token, once=True)


def end_wake(battery: Battery) -> None:
    if battery.next_sleep_s:
        print(f"next wake in {battery.next_sleep_s:.0f} s", file=sys.stderr)
    wakes.report(is_done=True)
