"""Prepares a boot partition: the board's identity, and cloud-init files that install the agent on Raspberry Pi OS.

Raspberry Pi OS has had cloud-init since Debian 13. The first boot reads `user-data`, `network-config` and `meta-data`
as YAML. They are written as JSON, which is valid YAML and never mistakes a password for a number. The packages are on
the partition too, so a board needs no internet.
"""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import pbkdf2_hmac, sha256
from pathlib import Path
from secrets import token_hex
from string import hexdigits
from typing import Any, Final
from unicodedata import category

import yaml

from bitfleet.common.text_files import NotText, text_of
from bitfleet.edge.system.first_boot import ERROR_FILE, NAME, BootFile
from bitfleet.provisioning.flash import FlashError, time_zones
from bitfleet.provisioning.flash.agent_package import check_package
from bitfleet.provisioning.flash.boot_partition import BootPartition
from bitfleet.provisioning.flash.login import Person, added_logins, with_login, with_upgraded_logins

# --- The Wi-Fi that a board joins, in the formats of the systems that read it ---

WIFI_FILE: Final = "bitfleet-wifi.conf"
"""This file stays on the reference image's boot partition until the next boot imports it."""

LONGEST_NAME: Final = 32
"""The maximum length of an SSID in bytes (IEEE 802.11)."""
NOT_IN_A_NAME: Final = frozenset({"Cc", "Cs", "Zl", "Zp"})
"""Categories of control characters and line breaks, which YAML reads as something else."""
KEY_DIGITS: Final = 64
"""A WPA key has 256 bits. A password is at least one character shorter, so the two cannot be confused."""


@dataclass(frozen=True)
class WiFi:
    """A network to join: SSID, WPA password or key, and country, without which the radio stays off."""

    name: str
    password: str
    country: str

    def __post_init__(self) -> None:
        strange = NOT_IN_A_NAME & {category(one) for one in self.name}
        if strange or not 1 <= len(self.name.encode()) <= LONGEST_NAME:
            raise FlashError(
                f"Wi-Fi {self.name!r}: expected a name of 1 to {LONGEST_NAME} bytes without control characters"
            )
        if not 8 <= len(self.password) < KEY_DIGITS and not _is_key(self.password):
            raise FlashError(
                f"Wi-Fi {self.name}: expected a password of 8 to 63 characters,"
                f" or a key of {KEY_DIGITS} hexadecimal digits (0-9, a-f)"
            )
        if not re.fullmatch("[A-Z]{2}", self.country):
            raise FlashError(f"Wi-Fi {self.name}: country {self.country!r}: expected two letters like DE")

    @property
    def key(self) -> str:
        """The WPA key, as given or derived from the password, so that the card need not hold the password itself."""
        if _is_key(self.password):
            return self.password
        return pbkdf2_hmac("sha1", self.password.encode(), self.name.encode(), 4096, 32).hex()

    @property
    def supplicant(self) -> bytes:
        """The configuration of wpa_supplicant, with the name as hex digits, since it may hold any character."""
        network = f"\tssid={self.name.encode().hex()}\n\tpsk={self.key}\n"
        return f"country={self.country}\nnetwork={{\n{network}}}\n".encode()


def _is_key(password: str) -> bool:
    return len(password) == KEY_DIGITS and set(password) <= set(hexdigits)


# --- The installer (`install.sh`), which `flash` and the web page share ---

BOARD_FOLDER: Final = "/boot/firmware"
SCRIPT: Final = "bitfleet-install.sh"
CHECKSUMS: Final = "bitfleet.sha256"
RELEASE_KEY: Final = "release.pub"
AT_EVERY_BOOT: Final = (
    f"if grep -qs '^main ' {BOARD_FOLDER}/{SCRIPT}; then sh {BOARD_FOLDER}/{SCRIPT} boot;"
    " elif [ ! -e /usr/bin/bitfleet ]; then"
    f" echo 'the installation failed: {SCRIPT} is missing or incomplete: copy it again' >{BOARD_FOLDER}/{ERROR_FILE};"
    " sync; fi"
)
"""The command for cloud-init, which caches it. All else is read from the card, where the owner can correct it."""


def installer_files(packages: Mapping[str, Path], release_key: str = "") -> dict[str, bytes]:
    """Return the contents of the installer's files. `packages` are listed by their names on the card."""
    contents = {name: path.read_bytes() for name, path in packages.items()}
    checksums = "".join(f"{sha256(data).hexdigest()}  {name}\n" for name, data in contents.items())
    own = {SCRIPT: Path(__file__).with_name("install.sh").read_bytes(), CHECKSUMS: checksums.encode()}
    if release_key:
        own[RELEASE_KEY] = f"{release_key}\n".encode()
    return own | contents


# --- Reading the card's own files, which Raspberry Pi Imager or its owner may have written ---


def _read_yaml(boot: BootPartition, name: str) -> dict[str, Any]:
    """Return a file's settings. Those of a stock image are only comments. Raises FlashError."""
    try:
        found = yaml.safe_load(text_of(boot.read(name))) if name in boot.names() else None
    except (NotText, yaml.YAMLError) as error:  # its message would quote the file, which has passwords
        raise FlashError(f"the card's {name} is not valid YAML: correct it, or write the card again") from error
    if not isinstance(found, dict | None):
        raise FlashError(f"the card's {name} has no cloud-init settings: expected keys and values")
    return found or {}


def _has_wifi(boot: BootPartition) -> bool:
    found = _read_yaml(boot, "network-config")
    network = found.get("network", found)
    return isinstance(network, dict) and bool(network.get("wifis"))


def has_login(user_data: Mapping[str, Any]) -> bool:
    """Whether `user_data` sets up a login. The default user alone has neither password nor key."""
    names_users = user_data.get("users") not in (None, [], ["default"])
    has_settings = any(user_data.get(key) for key in ("user", "ssh_authorized_keys", "password"))
    return names_users or has_settings or bool(added_logins(user_data))


def describe_card(boot: BootPartition) -> list[str]:
    """Return a line each on pictures, Wi-Fi, login and time zone."""
    settings = BootFile.parse(boot.read(NAME)).settings
    user = _read_yaml(boot, "user-data")
    source = "its camera" if "camera" in settings else settings.get("data")
    return [
        f"pictures: {source or 'none, so it only runs the models of others; add --data or --camera'}",
        f"Wi-Fi: {'set' if _has_wifi(boot) else 'none, so it needs a cable; add --wifi and --country'}",
        f"login: {'set' if has_login(user) else 'none; add --user and --ssh-key'}",
        f"time zone: {user.get('timezone') or 'Europe/London; add --time-zone'}",
    ]


# --- Writing the card ---

MEMORY_LIMITS: Final = "cgroup_enable=memory"
"""Off by default in Raspberry Pi OS; without it, a trainer that runs out of memory stops the whole board."""
START_SSH: Final = ["systemctl", "enable", "--now", "ssh"]
OLD_INSTALL: Final = ["apt-get", "install", "--yes", "-o", "DPkg::Lock::Timeout=600"]
"""How the command began with which earlier versions installed their package."""
INSTANCE_ON_COMMAND_LINE: Final = re.compile(r"(ds=nocloud\S*;(?:i|instance-id)=)[^;\s]*")
"""Raspberry Pi Imager writes this since 2.0.7. It overrides the instance in `meta-data`."""

BOOTS: Final = ("cmdline.txt", "config.txt", "extlinux", "grub", "vmlinuz")
"""Prefixes of file names; every boot partition of a Raspberry Pi, a Jetson or a PC has one of them."""


def prepare_pi_os(
    boot: BootPartition,
    packages: Sequence[Path],
    *,
    wifi: WiFi | None = None,
    person: Person | None = None,
    time_zone: str = "",
    release_key: str = "",
) -> None:
    """Put everything onto the boot partition of a Raspberry Pi OS, whether it has booted before or not.

    Its own settings, such as those from Raspberry Pi Imager, stay unless others are given.
    """
    check_system(boot)
    for package in packages:
        check_package(package)
    own = _read_yaml(boot, "user-data")
    zone = time_zones.checked_zone(time_zone) if time_zone else own.get("timezone") or time_zones.own_zone()
    if zone:
        own["timezone"] = time_zones.on_board(str(zone)) or zone
    keeps_network = wifi is None and _read_yaml(boot, "network-config")
    network = text_of(boot.read("network-config")).encode() if keeps_network else network_config(wifi)
    for name, content in installer_files({package.name: package for package in packages}, release_key).items():
        boot.write(name, content)
    boot.write("user-data", user_data(person, own))
    boot.write("network-config", network)
    _renew_instance(boot)
    _add_to_command_line(boot, MEMORY_LIMITS)
    if wifi is not None:
        _add_to_command_line(boot, _radio_rules(wifi))


def check_system(boot: BootPartition) -> None:
    names = boot.names()
    if "kernel8.img" not in names or "kernel7.img" in names:  # 32-bit images have both
        raise FlashError("not a 64-bit Raspberry Pi OS: use the arm64 image")
    if "user-data" not in names:
        raise FlashError("this Raspberry Pi OS has no cloud-init: use an image from 2025-11-24 or later")


def _add_to_command_line(boot: BootPartition, word: str) -> None:
    """Add a parameter to the kernel command line."""
    words = boot.read("cmdline.txt").decode().split()
    if word not in words:
        boot.write("cmdline.txt", f"{' '.join([*words, word])}\n".encode())


def _radio_rules(wifi: WiFi) -> str:
    """Return the kernel parameter for the regulatory domain. Without it, some channels are unavailable."""
    return f"cfg80211.ieee80211_regdom={wifi.country}"


def user_data(person: Person | None, own: Mapping[str, Any] | None = None) -> bytes:
    """Return cloud-init's instructions for the first boot, added to the card's `own`."""
    wanted: dict[str, Any] = {"manage_etc_hosts": True, "ssh_pwauth": False, **with_upgraded_logins(own or {})}
    if own and own.get("enable_ssh") and "ssh_pwauth" not in own:
        del wanted["ssh_pwauth"]
    if person is not None:  # otherwise a stock card has only the default user, with neither password nor key
        wanted = with_login(wanted, person.name, person.ssh_key)
        wanted["runcmd"] = _ending_with(wanted.get("runcmd") or (), START_SSH)
    commands = [each for each in wanted.pop("runcmd", None) or () if each[: len(OLD_INSTALL)] != OLD_INSTALL]
    if commands:
        wanted["runcmd"] = commands
    wanted["bootcmd"] = _ending_with(wanted.get("bootcmd") or (), AT_EVERY_BOOT)
    return cloud_config(wanted)


def _ending_with(commands: Sequence[object], last: object) -> list[object]:
    return [*(each for each in commands if each != last), last]


def cloud_config(values: dict[str, Any]) -> bytes:
    return b"#cloud-config\n" + _json(values)


def network_config(wifi: WiFi | None) -> bytes:
    """Configure DHCP on Ethernet and Wi-Fi. Both are `optional`, so that booting waits for neither."""
    either: dict[str, Any] = {"dhcp4": True, "optional": True}
    network: dict[str, Any] = {"version": 2, "ethernets": {"eth0": either}}
    if wifi is not None:
        points = {wifi.name: {"password": wifi.key}}
        network["wifis"] = {"wlan0": {**either, "regulatory-domain": wifi.country, "access-points": points}}
    return _json({"network": network})


def _renew_instance(boot: BootPartition, host: str = "") -> None:
    """Give the card a new instance id. Otherwise, cloud-init ignores all changes to a card that has booted."""
    instance = f"bitfleet-{token_hex(8)}"
    host = host or _read_yaml(boot, "meta-data").get("local-hostname", "")
    named = {"local-hostname": host} if host else {}
    boot.write("meta-data", _json({"dsmode": "local", "instance-id": instance, **named}))
    if "cmdline.txt" in boot.names():
        line = INSTANCE_ON_COMMAND_LINE.sub(rf"\g<1>{instance}", boot.read("cmdline.txt").decode())
        boot.write("cmdline.txt", line.encode())


def _json(values: dict[str, Any]) -> bytes:
    return (json.dumps(values, indent=1, ensure_ascii=False, default=str) + "\n").encode()


def check_boots(boot: BootPartition) -> None:
    """Reject a folder that is not a boot partition, because nothing would ever erase the token from it."""
    if not any(name.startswith(BOOTS) for name in boot.names()):
        raise FlashError(f"not a boot partition, it has none of {', '.join(BOOTS)}: is the card mounted?")


def write_identity(boot: BootPartition, file: BootFile, wifi: WiFi | None = None) -> None:
    """Write the boot file and the Wi-Fi settings. If the image has cloud-init, also set the host name."""
    check_boots(boot)
    content = file.dump()
    names = boot.names()
    if wifi is not None and "network-config" in names:
        boot.write("network-config", network_config(wifi))
        _add_to_command_line(boot, _radio_rules(wifi))
    elif wifi is not None:
        boot.write(WIFI_FILE, wifi.supplicant)
    if (file.device or wifi) and "meta-data" in names:
        _renew_instance(boot, file.device)
        _upgrade_logins(boot)
    own = _read_yaml(boot, "user-data") if file.device else {}
    if "hostname" in own or (own and "vendor-data" in names):  # a host name in either overrides the one above
        boot.write("user-data", cloud_config(own | {"hostname": file.device}))
    boot.write(NAME, content)


def _upgrade_logins(boot: BootPartition) -> None:
    """Replace the logins of earlier releases, which would lock a password when cloud-init applies them again."""
    own: dict[str, Any] = {}
    with suppress(FlashError):  # `user-data` may be a script, which has none of our logins
        own = _read_yaml(boot, "user-data")
    upgraded = with_upgraded_logins(own)
    if upgraded != own:
        boot.write("user-data", cloud_config(upgraded))
