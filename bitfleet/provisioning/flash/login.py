"""Adds a login to a card's `user-data`, without damaging an account that the card may have already.

The boot partition does not show which accounts exist, so a command decides on the board. cloud-init's `users` cannot do
this: it locks an existing password, and on Raspberry Pi OS its first entry renames user 1000, whoever that is.
"""

import base64
import re
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Any, Final

from bitfleet.common.text_files import NotText, text_of
from bitfleet.edge.storage.permissions import USERS_GROUP
from bitfleet.provisioning.flash import FlashError

GROUPS: Final = "adm,dialout,gpio,i2c,netdev,plugdev,render,spi,sudo,users,video"
"""A new account joins those that the system has."""
SUDO: Final = "ALL=(ALL) NOPASSWD:ALL"

_SCRIPT: Final = rf"""name=$1
keys=$2

# A new Raspberry Pi OS has the account pi, to which nobody can log in.
has_placeholder() {{
    [ "$(id -un 1000 2>/dev/null)" = pi ] &&
        getent shadow pi | grep -Eq '^pi:[!*]+:' &&
        [ ! -s ~pi/.ssh/authorized_keys ]
}}

is_new() {{
    if [ "$name" = pi ] && has_placeholder; then return 0; fi
    ! id "$name" >/dev/null 2>&1
}}

create_account() {{
    # This renames the placeholder, and cancels the setup wizard and its SSH banner.
    if has_placeholder && [ -e /etc/ssh/sshd_config.d/rename_user.conf ]; then
        /usr/lib/userconf-pi/userconf "$name" || true
    fi
    if id "$name" >/dev/null 2>&1; then
        usermod --shell /bin/bash "$name"
    elif getent group "$name" >/dev/null; then
        useradd --create-home --no-user-group --shell /bin/bash "$name"
    else
        useradd --create-home --user-group --shell /bin/bash "$name"
    fi
}}

if is_new; then
    # The rule comes first: after a power cut, the account would count as an existing one.
    (umask 227; echo "$name {SUDO}" >"/etc/sudoers.d/90-bitfleet-$name")
    create_account
    for group in {GROUPS.replace(",", " ")}; do
        if getent group "$group" >/dev/null; then usermod --append --groups "$group" "$name"; fi
    done
fi

groupadd --force --system {USERS_GROUP}
usermod --append --groups {USERS_GROUP} "$name"

printf '%s\n' "$keys" | runuser -u "$name" -- sh -ec '
    cd
    umask 077
    mkdir -p .ssh
    file=.ssh/authorized_keys
    while read -r key; do
        if grep -qsxF -e "$key" $file; then continue; fi
        if [ -s $file ] && [ -n "$(tail -c 1 $file)" ]; then echo >>$file; fi
        printf "%s\n" "$key" >>$file
    done'
"""
"""Takes a name and its public keys. cloud-init runs it after adding its own users, and again for each new instance."""
_SCRIPT_NAME: Final = "add-user"
"""Precedes the name and the keys in the commands of all releases."""
_USE_DEFAULT_USER: Final = ("user", "password", "chpasswd", "ssh_authorized_keys", "ssh_import_id")
"""These settings may rely on cloud-init's default user."""
_OLD_ENTRY: Final = {"groups": GROUPS, "shell": "/bin/bash", "lock_passwd": True, "sudo": SUDO}
"""What earlier releases wrote into `users`, besides the name and the keys."""


def with_login(user_data: Mapping[str, Any], name: str, keys: str) -> dict[str, Any]:
    """Return `user_data` with a login for these public keys, which replace those of an earlier call for this name."""
    updated = _with_commands(user_data, added_logins(user_data) | {name: keys})
    if not any(updated.get(key) for key in ("users", *_USE_DEFAULT_USER)):
        updated["users"] = []  # otherwise cloud-init adds its default user, which renames user 1000 and locks it
    return updated


def with_upgraded_logins(user_data: Mapping[str, Any]) -> dict[str, Any]:
    """Return `user_data` with the current command for each login that an earlier release has added."""
    return _with_commands(user_data, added_logins(user_data))


def added_logins(user_data: Mapping[str, Any]) -> dict[str, str]:
    """Return the public keys of the logins that any release has added, by name."""
    entries = filter(_is_old_entry, _list_of(user_data, "users"))
    commands = filter(_is_login_command, _list_of(user_data, "bootcmd") + _list_of(user_data, "runcmd"))
    from_entries = {entry["name"]: "\n".join(entry["ssh_authorized_keys"]) for entry in entries}
    return from_entries | {name: keys for *_, name, keys in commands}


def _with_commands(user_data: Mapping[str, Any], logins: Mapping[str, str]) -> dict[str, Any]:
    updated = dict(user_data)
    if not logins:
        return updated
    if _list_of(user_data, "users"):
        updated["users"] = _without_old_entries(user_data)
    if _list_of(user_data, "bootcmd"):
        updated["bootcmd"] = _other_commands(user_data, "bootcmd")
    commands = [["sh", "-ec", _SCRIPT, _SCRIPT_NAME, name, keys] for name, keys in logins.items()]
    # The owner's commands come first, because one of them may create the account.
    before = list(takewhile(lambda command: not _is_login_command(command), _list_of(user_data, "runcmd")))
    after = _other_commands(user_data, "runcmd")[len(before) :]
    updated["runcmd"] = before + commands + after
    return updated


def _without_old_entries(user_data: Mapping[str, Any]) -> list[Any]:
    first = user_data["users"][0]
    others = [entry for entry in user_data["users"] if not _is_old_entry(entry)]
    successor = others[0] if others else user_data.get("user")
    if _is_old_entry(first) and successor and _name_of(successor) != first["name"]:
        # The first entry may be user 1000 by now, whose account would pass to its successor.
        return [{"name": first["name"], **_OLD_ENTRY, "lock_passwd": False}, *others]
    return others


def _other_commands(user_data: Mapping[str, Any], key: str) -> list[Any]:
    return [command for command in _list_of(user_data, key) if not _is_login_command(command)]


def _is_login_command(command: object) -> bool:
    return isinstance(command, list) and command[-5:-4] == ["-ec"] and command[-3] == _SCRIPT_NAME


def _is_old_entry(entry: object) -> bool:
    if not isinstance(entry, dict) or entry.keys() != {"name", "ssh_authorized_keys", *_OLD_ENTRY}:
        return False
    return all(entry[key] == value for key, value in _OLD_ENTRY.items())


def _name_of(entry: object) -> object:
    return entry.get("name") if isinstance(entry, dict) else entry


def _list_of(user_data: Mapping[str, Any], key: str) -> list[Any]:
    value = user_data.get(key)
    return value if isinstance(value, list) else []


# --- The options --user and --ssh-key ---

SYSTEM_USERS: Final = (
    "backup,bin,bitfleet,bitfleet-sensors,daemon,games,irc,list,lp,mail,man,messagebus,news,nobody,proxy,sshd,sync,sys,"
    "uucp,www-data"
)
"""These exist already, and have no shell."""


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
