"""Options that the commands of `bitfleet flash` share. Related options are grouped in dataclasses."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, ClassVar, Final

import typer

from bitfleet.common.terminal import say
from bitfleet.edge.camera.page.access import digest_of, new_key
from bitfleet.edge.commands.camera import print_link
from bitfleet.edge.commands.options import JOIN_TOKEN, join_token
from bitfleet.edge.settings.config import parse_config, read_toml
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.edge.system.power.bootloader import SETTING
from bitfleet.edge.system.power.policy import OFF_W
from bitfleet.edge.system.power.supply import shortfall
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.text import printable
from bitfleet.provisioning.flash import FlashError, identity
from bitfleet.provisioning.flash.identity import Fleet
from bitfleet.provisioning.flash.login import Person, read_public_keys
from bitfleet.provisioning.flash.pi_os import WiFi

Source = Annotated[Path, typer.Argument(help="An image of a whole card; .xz, .zst and .gz are decompressed.")]
Reader = Annotated[Path, typer.Argument(help="The card, like /dev/sdb, or a new .img file.")]
Target = Annotated[Path, typer.Option("--image", help="An image, a card like /dev/sdb, or its mounted boot folder.")]
Packages = Annotated[
    list[Path] | None,
    typer.Option(
        "--package", help="The agent's .deb, or a release's folder; default: found, or built. May be repeated."
    ),
]
Yes = Annotated[bool, typer.Option("--yes", help="Skip the confirmation. Disks in use are still rejected.")]
Aggregator = Annotated[
    str, typer.Option(help="Aggregator URL as devices see it; default: BITFLEET_URL, or this machine's.")
]
Days = Annotated[float, typer.Option(help="Days until newly requested tokens expire.")]
AllowLoopback = Annotated[bool, typer.Option("--allow-loopback", help="Accept an aggregator on the board itself.")]
TimeZone = Annotated[
    str, typer.Option(help="The board's time zone, like Europe/Berlin; default: the card's own, or this machine's.")
]
Settings = Annotated[Path | None, typer.Option(help="TOML file with additional agent settings.")]


@dataclass(frozen=True, kw_only=True)
class Identity:
    """A board's name, and the fleet that it joins."""

    PANEL: ClassVar = "Identity"

    aggregator: Aggregator = ""
    token: Annotated[
        str,
        typer.Option(
            envvar=JOIN_TOKEN,
            callback=join_token,
            help="Join token, or - to read it from standard input; default: request one from the aggregator.",
        ),
    ] = ""
    device: Annotated[str, typer.Option(help="Device name; default: the board's host name.")] = ""
    group: Annotated[str, typer.Option(help="Group to join, if a new token is requested.")] = ""
    days: Days = 7.0
    settings: Settings = None
    allow_loopback: AllowLoopback = False
    camera: Annotated[
        bool, typer.Option("--camera", help="Use the board's camera, and print the link to its page. Needs --device.")
    ] = False
    sleep: Annotated[
        float | None,
        typer.Option(help="Switch the board off for this many seconds between wakes. Needs a Pi 5, or sleep_command."),
    ] = None
    budget: Annotated[
        str,
        typer.Option(help="Joules a day, watt-hours a day (300Wh), or a battery ('88Wh for 30 days', with --sleep)."),
    ] = ""

    @cached_property
    def _page_key(self) -> str:
        return new_key()

    def draft(self) -> BootFile:
        """Check the options, and return the file without a real token."""
        more: dict[str, Any] = read_toml(self.settings) if self.settings else {}
        if self.sleep is not None:
            more["sleep_s"] = self.sleep
        if self.budget:
            more["budget"] = self.budget
        if self.camera:
            if not self.device:
                raise FlashError("--camera needs --device, because the link to the page contains the board's name")
            table = more.get("camera", {})
            parse_config(more)
            more["camera"] = identity.camera_settings(digest_of(self._page_key), table)
        fleet = Fleet.of(self.aggregator, os.environ)
        if not self.allow_loopback:
            fleet.check_reachable()
        return BootFile(fleet.url, self.token or "unused", self.device, more)

    def boot_file(self) -> BootFile:
        draft = self.draft()
        note = f"card of {self.device or 'a device'}"
        fleet = Fleet.of(self.aggregator, os.environ)
        return replace(draft, token=self.token or fleet.join_token(days=self.days, group=self.group, note=note))

    def print_camera_link(self, file: BootFile) -> None:
        """Print the link to the camera's page, if there is one. The card has only the digest of its key."""
        if self.camera:
            say("open the camera's page with this link, and keep it private:", stderr=True)
            print_link(identity.camera_link(file.settings["camera"], self.device, self._page_key), qr_code=True)

    def __str__(self) -> str:
        return self.device or "its host name"


@dataclass(frozen=True, kw_only=True)
class Network:
    """The Wi-Fi that a board joins."""

    PANEL: ClassVar = "Wi-Fi"

    wifi: Annotated[str, typer.Option(help="Wi-Fi network name; prompts for the password.")] = ""
    wifi_password: Annotated[
        str,
        typer.Option(
            envvar="BITFLEET_WIFI_PASSWORD", help="Its password, or its key of 64 hex digits.", show_default=False
        ),
    ] = ""
    country: Annotated[str, typer.Option(help="Two-letter country code; required for Wi-Fi.")] = ""

    def chosen(self) -> WiFi | None:
        password = self.wifi_password
        if self.wifi and not password:
            password = typer.prompt(printable(f"Password of {self.wifi}"), hide_input=True, err=True)
        return WiFi(self.wifi, password, self.country) if self.wifi else None


@dataclass(frozen=True, kw_only=True)
class Login:
    """The user who may log in to a board."""

    PANEL: ClassVar = "Login"

    user: Annotated[str, typer.Option(help="User who may log in over SSH; default: none.")] = ""
    ssh_key: Annotated[Path | None, typer.Option(help="That user's public key.")] = None

    def chosen(self) -> Person | None:
        if bool(self.user) != (self.ssh_key is not None):
            raise FlashError("--user and --ssh-key go together: password login is disabled")
        return Person(self.user, read_public_keys(self.ssh_key)) if self.ssh_key else None


# --- Warning of a budget that the board may not keep ---
# Only the board's family is known before it boots.


@dataclass(frozen=True, slots=True)
class Family:
    """Boards, from the lowest idle power to the highest, and how to make them sleep."""

    boards: tuple[str, ...]
    remedy: str


RASPBERRY_PI: Final = Family(
    ("Raspberry Pi Zero 2 W", "Raspberry Pi 3", "Raspberry Pi 4", "Raspberry Pi 5"),
    "switch the board off between wakes: --sleep 600, or sleep_s in --settings",
)
JETSON: Final = Family(
    ("Jetson Orin Nano", "Jetson AGX Orin"), "switch the board off between wakes, and start 'run --once' by a timer"
)


def warn_of_budget(settings: Mapping[str, Any], family: Family = RASPBERRY_PI) -> None:
    """Name the most frugal board that exceeds the budget. Raises ConfigError."""
    config = parse_config(settings)
    off_w = (config.off_w or OFF_W) if config.sleep_s else None
    for name in family.boards:
        board = board_of(name, config.idle_w)
        short = shortfall(config.own_budget, board, "it", off_w=off_w, wake_j=config.wake_j, remedy=family.remedy)
        if short:
            say(f"on a {name} or a larger board, {short}", label="warning", style="yellow", stderr=True)
            break
    if config.depends_on_bootloader:
        note = f"a Pi 5 will set {SETTING}=1 in its bootloader if that is safe; other boards need sleep_command"
        say(note, label="note", stderr=True)
    if config.sleep_s:
        say("use an always-on supply: most power banks switch off under a sleeping board", label="note", stderr=True)
