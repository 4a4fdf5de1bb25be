"""Prepares a boot partition: the board's identity, and cloud-init files that install the agent on Raspberry Pi OS.

Raspberry Pi OS has had cloud-init since Debian 13. The first boot reads `user-data`, `network-config` and `meta-data`
as YAML. They are written as JSON, which is valid YAML and never mistakes a password for a number. The packages are on
the partition too, so a board needs no internet.
"""

import base64
import json
import re
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from secrets import token_hex
from typing import Any, Final

from bitfleet.common.text_files import NotText, text_of
from bitfleet.edge.storage.permissions import USERS_GROUP
from bitfleet.edge.system.first_boot import NAME, BootFile
from bitfleet.provisioning.flash import FlashError, cloud_init, installer, time_zones
from bitfleet.provisioning.flash.boot_partition import BootPartition
from bitfleet.provisioning.flash.login import GROUPS, with_login, with_upgraded_logins
from bitfleet.provisioning.flash.wifi import FILE, WiFi

MEMORY_LIMITS: Final = "cgroup_enable=memory"
"""Off by default in Raspberry Pi OS; without it, a trainer that runs out of memory stops the whole board."""
PACKAGE_HEAD: Final = b"!<arch>\ndebian-binary"
"""The first bytes of every Debian package (deb(5))."""
FITTING: Final = frozenset({"arm64", "all"})
START_SSH: Final = ["systemctl", "enable", "--now", "ssh"]
OLD_INSTALL: Final = ["apt-get", "install", "--yes", "-o", "DPkg::Lock::Timeout=600"]
"""How the command began with which earlier versions installed their package."""
INSTANCE_ON_COMMAND_LINE: Final = re.compile(r"(ds=nocloud\S*;(?:i|instance-id)=)[^;\s]*")
"""Raspberry Pi Imager writes this since 2.0.7. It overrides the instance in `meta-data`."""
SYSTEM_USERS: Final = (
    "backup,bin,bitfleet,bitfleet-sensors,daemon,games,irc,list,lp,mail,man,messagebus,news,nobody,proxy,sshd,sync,sys,"
    "uucp,www-data"
)
"""These exist already, and have no shell."""

BOOTS: Final = ("cmdline.txt", "config.txt", "extlinux", "grub", "vmlinuz")
"""Prefixes of file names; every boot partition of a Raspberry Pi, a Jetson or a PC has one of them."""


@dataclass(frozen=True)
class Person:
    """A user who may log in over SSH. `ssh_key` holds one public key per line."""

    name: str
    ssh_key: str

    def __post_init__(self) -> None:
        if not re.fullmatch("[a-z_][a-z0-9_-]{0,31}", self.name):
            raise FlashError(f"--user {self.name!r}: expected 1 to 32 of a-z, 0-9, _ and -, beginning with a letter")
        if self.name in f"{SYSTEM_USERS},{GROUPS},{USERS_GROUP}".split(","):
            raise FlashError(f"--user {self.name}: this name is reserved by the system and cannot be used to log in")


def prepare(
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
    own = cloud_init.read(boot, "user-data")
    zone = time_zones.checked_zone(time_zone) if time_zone else own.get("timezone") or time_zones.own_zone()
    if zone:
        own["timezone"] = time_zones.on_board(str(zone)) or zone
    keeps_network = wifi is None and cloud_init.read(boot, "network-config")
    network = text_of(boot.read("network-config")).encode() if keeps_network else network_config(wifi)
    for name, content in installer.files({package.name: package for package in packages}, release_key).items():
        boot.write(name, content)
    boot.write("user-data", user_data(person, own))
    boot.write("network-config", network)
    renew_instance(boot)
    add_to_command_line(boot, MEMORY_LIMITS)
    if wifi is not None:
        add_to_command_line(boot, radio_rules(wifi))


def check_system(boot: BootPartition) -> None:
    names = boot.names()
    if "kernel8.img" not in names or "kernel7.img" in names:  # 32-bit images have both
        raise FlashError("not a 64-bit Raspberry Pi OS: use the arm64 image")
    if "user-data" not in names:
        raise FlashError("this Raspberry Pi OS has no cloud-init: use an image from 2025-11-24 or later")


def add_to_command_line(boot: BootPartition, word: str) -> None:
    """Add a parameter to the kernel command line."""
    words = boot.read("cmdline.txt").decode().split()
    if word not in words:
        boot.write("cmdline.txt", f"{' '.join([*words, word])}\n".encode())


def radio_rules(wifi: WiFi) -> str:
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
    wanted["bootcmd"] = _ending_with(wanted.get("bootcmd") or (), installer.AT_EVERY_BOOT)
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


def renew_instance(boot: BootPartition, host: str = "") -> None:
    """Give the card a new instance id. Otherwise, cloud-init ignores all changes to a card that has booted."""
    instance = f"bitfleet-{token_hex(8)}"
    host = host or cloud_init.read(boot, "meta-data").get("local-hostname", "")
    named = {"local-hostname": host} if host else {}
    boot.write("meta-data", _json({"dsmode": "local", "instance-id": instance, **named}))
    if "cmdline.txt" in boot.names():
        line = INSTANCE_ON_COMMAND_LINE.sub(rf"\g<1>{instance}", boot.read("cmdline.txt").decode())
        boot.write("cmdline.txt", line.encode())


def _json(values: dict[str, Any]) -> bytes:
    return (json.dumps(values, indent=1, ensure_ascii=False, default=str) + "\n").encode()


def check_package(path: Path) -> None:
    """Reject a file that a 64-bit board cannot install."""
    with path.open("rb") as file:
        if file.read(len(PACKAGE_HEAD)) != PACKAGE_HEAD:
            raise FlashError(f"--package {path}: not a Debian package: expected the agent's .deb")
    found = _architecture(path)
    if found not in FITTING:
        raise FlashError(f"--package {path}: made for {found}, and boards need arm64")


def _architecture(path: Path) -> str:
    """Read the architecture from the package, or from its file name if dpkg is missing."""
    if shutil.which("dpkg-deb") is None:
        return path.stem.rpartition("_")[2]
    command = ["dpkg-deb", "--field", str(path), "Architecture"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode != 0:
        raise FlashError(f"--package {path}: damaged ({ran.stderr.strip()}): build it again")
    return ran.stdout.strip()


def read_public_keys(path: Path) -> str:
    """Read public keys, one per line. Reject private keys, which must never end up on a card."""
    try:
        text = text_of(path.read_bytes())
    except NotText as error:
        raise FlashError(f"--ssh-key {path}: {error}") from error
    if "PRIVATE KEY" in text or text.startswith("PuTTY-User-Key-File"):
        raise FlashError(f"--ssh-key {path}: a private key must not go on a card: use the public key, {path}.pub")
    lines = [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("#")]
    if not lines or not all(_has_key(line) for line in lines):
        raise FlashError(f"--ssh-key {path}: expected public keys, one per line, like: ssh-ed25519 AAAA… name")
    return "\n".join(lines)


def _has_key(line: str) -> bool:
    """Whether the line has a key type followed by a key of that type. Options may precede them."""
    return any(_is_of_kind(kind.encode(), key) for kind, key in pairwise(line.split()))


def _is_of_kind(kind: bytes, key: str) -> bool:
    """Whether `key`, in base64, begins with the length of its kind and the kind (RFC 4253, section 6.6)."""
    try:
        return base64.b64decode(key, validate=True).startswith(len(kind).to_bytes(4) + kind)
    except ValueError:
        return False


def check_boots(boot: BootPartition) -> None:
    """Reject a folder that is not a boot partition, because nothing would ever erase the token from it."""
    if not any(name.startswith(BOOTS) for name in boot.names()):
        raise FlashError(f"not a boot partition, it has none of {', '.join(BOOTS)}: is the card mounted?")


def give(boot: BootPartition, file: BootFile, wifi: WiFi | None = None) -> None:
    """Write the boot file and the Wi-Fi settings. If the image has cloud-init, also set the host name."""
    check_boots(boot)
    content = file.dump()
    names = boot.names()
    if wifi is not None and "network-config" in names:
        boot.write("network-config", network_config(wifi))
        add_to_command_line(boot, radio_rules(wifi))
    elif wifi is not None:
        boot.write(FILE, wifi.supplicant)
    if (file.device or wifi) and "meta-data" in names:
        renew_instance(boot, file.device)
        _upgrade_logins(boot)
    own = cloud_init.read(boot, "user-data") if file.device else {}
    if "hostname" in own or (own and "vendor-data" in names):  # a host name in either overrides the one above
        boot.write("user-data", cloud_config(own | {"hostname": file.device}))
    boot.write(NAME, content)


def _upgrade_logins(boot: BootPartition) -> None:
    """Replace the logins of earlier releases, which would lock a password when cloud-init applies them again."""
    own: dict[str, Any] = {}
    with suppress(FlashError):  # `user-data` may be a script, which has none of our logins
        own = cloud_init.read(boot, "user-data")
    upgraded = with_upgraded_logins(own)
    if upgraded != own:
        boot.write("user-data", cloud_config(upgraded))
