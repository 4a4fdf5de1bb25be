"""Adds a login to a card's `user-data`, without touching the account that the card may have already.

On Raspberry Pi OS, cloud-init does not create the first user that it adds. It renames user 1000 instead, and moves its
home folder. That is right only for the unused account of a new card.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

GROUPS: Final = "adm,dialout,gpio,i2c,netdev,plugdev,render,spi,sudo,users,video"
SUDO: Final = "ALL=(ALL) NOPASSWD:ALL"
_SCRIPT: Final = f"""id "$1" >/dev/null 2>&1 || useradd --create-home --user-group --shell /bin/bash "$1"
for group in {GROUPS.replace(",", " ")}; do
    if getent group "$group" >/dev/null; then usermod --append --groups "$group" "$1"; fi
done
umask 077
echo "$1 {SUDO}" >"/etc/sudoers.d/90-bitfleet-$1"
printf '%s\\n' "$2" | runuser -u "$1" -- sh -ec 'cd; mkdir -p .ssh; cat >>.ssh/authorized_keys'
"""
"""Takes a name and its public keys."""
_ADD_USER: Final = ["sh", "-ec", _SCRIPT, "add-user"]
_ADD_USER_IF_IN_USE: Final = [
    *("cloud-init-per", "instance", "bitfleet-login", "sh", "-ec"),
    f'if passwd --status "$(id -un 1000)" | grep -q " P "; then {_SCRIPT}fi',
    "add-user",
]
"""The setup wizard gives user 1000 a password, and leaves no trace on the boot partition.

This runs before cloud-init looks for its users, so that it finds none to add.
"""


def with_login(user_data: Mapping[str, Any], name: str, keys: str) -> dict[str, Any]:
    """Return `user_data` with a user who has `sudo`, and logs in with these public keys."""
    users = list(user_data.get("users") or ())
    added = dict(user_data)
    if _first_account(user_data) in {"", name}:
        listed = [_entry(name, keys) if _name_of(each) == name else each for each in users]
        added["users"] = listed if name in map(_name_of, users) else [*users, _entry(name, keys)]
        added["bootcmd"] = _with_command(user_data.get("bootcmd"), _ADD_USER_IF_IN_USE, name, keys)
    else:
        if users:
            added["users"] = [each for each in users if _name_of(each) != name]
        added["runcmd"] = _with_command(user_data.get("runcmd"), _ADD_USER, name, keys)
    return added


def _first_account(user_data: Mapping[str, Any]) -> str:
    """Return the name that user 1000 has after the first boot. Empty if `user_data` names nobody."""
    names = map(_name_of, [*(user_data.get("users") or ()), user_data.get("user")])
    return next((name for name in names if name not in {"", "default"}), "")


def _name_of(user: object) -> str:
    return str((user.get("name") if isinstance(user, Mapping) else user) or "")


def _with_command(commands: Sequence[Any] | None, command: list[str], name: str, keys: str) -> list[Any]:
    """Replace the command that an earlier call has added for this name."""
    others = [each for each in commands or () if each[:-1] != [*command, name]]
    return [*others, [*command, name, keys]]


def _entry(name: str, keys: str) -> dict[str, Any]:
    return {
        "name": name,
        "groups": GROUPS,
        "shell": "/bin/bash",
        "lock_passwd": True,
        "sudo": SUDO,
        "ssh_authorized_keys": keys.splitlines(),
    }
