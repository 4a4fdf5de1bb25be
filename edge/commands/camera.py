"""`bitfleet camera` and `bitfleet agent open`."""

import os
import sys
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from bitfleet.common.entry import importing
from bitfleet.common.spelling import NETWORKS, spell
from bitfleet.common.start_options import DefaultsOption, UnsetOption
from bitfleet.common.terminal import say
from bitfleet.common.urls import is_loopback
from bitfleet.edge.camera import status
from bitfleet.edge.camera.launch import replace_process
from bitfleet.edge.camera.page.access import Keys, address_of, host_name, make_certificate
from bitfleet.edge.commands.options import BudgetOption, ConfigFile, DeviceName, Sleep, StateDir
from bitfleet.edge.commands.starting import (
    check_sleep,
    end_wake,
    own_unless_named,
    settings_of,
    start_of,
    synchronize,
    warn_of_budget,
)
from bitfleet.edge.connection.membership import load_membership
from bitfleet.edge.settings.camera import CameraConfig
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import Config
from bitfleet.edge.settings.finding import AgentStart
from bitfleet.edge.storage.files import CAMERA_FOLDER, CAMERA_PICTURES, AlreadyRunning, exclusive_lock
from bitfleet.edge.system.power.policy import LONGEST_SLEEP_S
from bitfleet.edge.system.power.supply import Battery

_OF_BATTERY = ("battery", "battery_command", "min_battery_percent", "off_w")


def camera(
    source: Annotated[
        list[str] | None,
        typer.Argument(help="auto, pi, jetson, /dev/video0, a folder, or an rtsp://, http:// or mqtt:// URL. Up to 4."),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option("--data", help="The folder for pictures; the same as the agent's.", show_default="in --state"),
    ] = None,
    host: Annotated[
        str | None, typer.Option("--host", help="0.0.0.0 lets phones on your network open the page, over HTTPS.")
    ] = None,
    port: Annotated[int | None, typer.Option("--port", help="The page's port.", show_default="8710")] = None,
    model: Annotated[
        Path | None, typer.Option("--model", exists=True, help="An exported .onnx file instead of the agent's model.")
    ] = None,
    once: Annotated[
        bool,
        typer.Option("--once", help="Classify one picture, synchronize with the fleet if that is due, and exit."),
    ] = False,
    sleep: Sleep = None,
    config: ConfigFile = None,
    state: StateDir = None,
    device: DeviceName = None,
    budget: BudgetOption = None,
    network: Annotated[
        str | None,
        typer.Option(
            "--network",
            help=f"The pretrained network without a fleet: {NETWORKS}.",
            show_default="the last one used, or resnet18",
        ),
    ] = None,
    unset: UnsetOption = None,
    defaults: DefaultsOption = False,
) -> None:
    """Watch cameras: keep pictures worth labelling, serve the page for labelling them, and publish what they see.

    Prints a line whenever a prediction changes. Without a fleet, it downloads the pretrained network once. Next to
    'bitfleet run', it uses the fleet's network and shares what the labels teach. The fleet never gets pictures.

    It remembers its cameras, options and settings file for the next start, except --host and --model.

    Examples:
        bitfleet camera

        bitfleet camera rtsp://10.0.0.5/stream2 http://10.0.0.6/snapshot.jpg --host 0.0.0.0

        bitfleet camera --config /etc/bitfleet/edge.toml
    """
    check_sleep(sleep, once=once)
    options = {
        "device": device,
        "sleep_s": sleep,
        "data": data,
        "budget": budget,
        "camera.page_host": host,
        "camera.page_port": port,
        "camera.network": network,
        **_source_options(source or []),
    }
    state = own_unless_named(config, state)
    start = start_of(config, state, options, unset=unset or (), defaults=defaults, folder=CAMERA_FOLDER)
    settings = start.settings
    chosen = settings.camera or CameraConfig()
    if network and model:
        raise ConfigError("--network and --model both choose the model: give only one of them")
    if network and (settings.aggregator or load_membership(settings.state_dir)):
        remedy = f"use '{spell('serve')} --network' on the aggregator"
        raise ConfigError(f"--network: this camera runs its fleet's network; {remedy}")
    folder, keys = _prepared(settings)
    keys.note_configured()
    if chosen.has_tls and not once:
        make_certificate(folder, chosen)
    if (
        sys.stdout.isatty() and chosen.page_port and not (once or keys.digests())
    ):  # a service would write the key to its log
        print_link(f"{address_of(chosen, host_name())}#{keys.add()}", qr_code=not chosen.is_local)
    from bitfleet.edge.camera.home_assistant import announced  # noqa: PLC0415 (it loads the camera's libraries)

    member = load_membership(settings.state_dir)
    place = announced(folder)
    if member is not None and budget is not None:
        remedy = f"use '{spell('budget')} {member.device}' on the aggregator"
        raise ConfigError(f"--budget: this camera is in a fleet; {remedy}")
    warn_of_budget(settings, once=once)
    if not _is_running(folder):  # otherwise this start fails
        start.remember(partial(say, stderr=True), partial(say, label="warning", stderr=True))
    is_known = place is not None and place[1].device == settings.device  # to Home Assistant, from before it joined
    arguments = {
        "state_dir": settings.state_dir,
        "data": settings.data or settings.state_dir / CAMERA_PICTURES,
        "threads": settings.threads,
        "budget": str(settings.own_budget),
        "battery": {key: getattr(settings, key) for key in _OF_BATTERY},
        "idle_w": settings.idle_w,
        "model": model,
        "may_fetch": model is None and not settings.aggregator,
        "device": member.device if member and not is_known else settings.device,
        "fleet": member.fleet if member else "",
        "camera": asdict(chosen),
        "sleeps": settings.sleep_s > 0,
    }
    if once:
        _wake(settings, arguments, has_fleet=member is not None)
    else:
        replace_process(arguments)


def _is_running(folder: Path) -> bool:
    if not (folder / "lock").exists():
        return False
    with suppress(AlreadyRunning), exclusive_lock(folder / "lock"):
        return False
    return True


def _source_options(sources: list[str]) -> dict[str, Any]:
    """A folder's path is made absolute, so that it can be remembered."""
    if not sources:
        return {}
    first, *others = (str(Path(each).absolute()) if each and os.path.isdir(each) else each for each in sources)  # noqa: PTH112 (a URL may be too long for Path)
    more = {f"camera {number}": {"source": each} for number, each in enumerate(others, 2)}
    return {"camera.source": first, "camera.command": (), "camera.more": more or None}


def _wake(settings: Config, arguments: dict[str, Any], *, has_fleet: bool) -> None:
    """Answer, then synchronize. A camera that may not change the agent's state leaves that to the agent's service."""
    with importing():
        from bitfleet.edge.camera.__main__ import start  # noqa: PLC0415 (it loads the camera's libraries)

        battery = Battery(settings)
        battery.look()
        has_seen = start(arguments | {"sleep_s": battery.next_sleep_s or max(settings.sync_s, LONGEST_SLEEP_S)})
    if has_fleet and os.access(settings.state_dir, os.W_OK):
        with suppress(AlreadyRunning):  # that agent synchronizes
            synchronize(AgentStart(replace(settings, data=arguments["data"])), battery)
    end_wake(battery)
    if not has_seen:
        raise typer.Exit(1)


def open_page(
    new: Annotated[bool, typer.Option("--new", help="Revoke all earlier links.")] = False,
    config: ConfigFile = None,
    state: StateDir = None,
) -> None:
    """Print a link to the camera's page, with a QR code for a phone. Anyone who has the link can see the pictures.

    Examples:
        bitfleet agent open

        sudo bitfleet agent open --new
    """
    own = own_unless_named(config, state)
    settings = settings_of(config, own if own and status.read(own) else state)
    running = status.read(settings.state_dir)
    if running is None and not new:
        raise ConfigError(
            f"no camera is running with the state folder {settings.state_dir}: start '{spell('camera')}', or give"
            " the same --config or --state as for it"
        )
    _, keys = _prepared(settings)
    address = running.page if running else address_of(settings.camera or CameraConfig(), host_name())
    print_link(f"{address}#{keys.add(revoke_others=new)}", qr_code=sys.stdout.isatty() and not is_loopback(address))
    if new:
        say("all earlier links are revoked", stderr=True)


def print_link(link: str, *, qr_code: bool) -> None:
    if qr_code:
        import segno  # noqa: PLC0415 (only for this)

        segno.make(link, micro=False).terminal(compact=True, border=2)
    print(link)


def _prepared(settings: Config) -> tuple[Path, Keys]:
    """Create the camera's folder, and return it with the keys in it."""
    folder = settings.state_dir / CAMERA_FOLDER
    settings.state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    folder.mkdir(exist_ok=True, mode=0o700)
    return folder, Keys(folder, settings.camera.page_key_sha256 if settings.camera else "")
