"""The first boot of a board applies `bitfleet.toml`, which the user has put into the root of the boot partition.

    aggregator = "https://10.0.0.2:8700"
    token = "bf1.…"              # from bitfleet token, or asked for by bitfleet flash
    device = "pi-kitchen"        # default: the hostname

    [settings]                   # any key of edge.toml
    data = "/home/pi/pictures"

The partition is FAT, readable by anyone who has the card, so the token is removed from it.

systemd runs this module instead of `bitfleet agent first-boot`, which small boards take seconds to load.
"""

import json
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, Self

from bitfleet.common.files.writing import write_atomic
from bitfleet.common.spelling import spell
from bitfleet.common.text_files import NotText, read_settings_bytes, toml_of
from bitfleet.edge.connection.membership import forget_membership
from bitfleet.edge.settings.checks import ConfigError, unknown
from bitfleet.edge.settings.config import Config, default_device, parse_config, read_config, read_toml
from bitfleet.edge.storage.files import INSTALLED_SETTINGS, owner_ids, remove
from bitfleet.edge.system.waiting import Waiting, for_operator, waiting_file
from bitfleet.protocol.errors import ExpectedError
from bitfleet.protocol.text import printable
from bitfleet.protocol.wire.membership import is_placeholder

NAME: Final = "bitfleet.toml"
KEYS: Final = ("aggregator", "token", "device", "settings")


@dataclass(frozen=True, slots=True)
class BootFile:
    """The validated file. `settings` holds further keys of edge.toml. Raises ConfigError for an invalid value."""

    aggregator: str
    token: str
    device: str = ""
    settings: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if len(self.token.split()) != 1 or not self.token.isprintable():
            expected = f"what '{spell('token')}' prints on the aggregator, without spaces or line breaks"
            raise ConfigError(f"token: expected {expected}")
        if is_placeholder(self.token):
            raise ConfigError(
                f"token: {self.token} only stands for one: '{spell('token')}' on the aggregator prints it"
            )
        parse_config(self.values)

    @property
    def values(self) -> dict[str, Any]:
        """Everything except the token, as keys of edge.toml."""
        named = {"aggregator": self.aggregator} | ({"device": self.device} if self.device else {})
        return {**self.settings, **named}

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Read the file. Raises ConfigError if it is not TOML, or a key or value is wrong."""
        try:
            values = toml_of(data)
        except NotText as error:
            raise ConfigError(f"{NAME}: {error}") from error
        try:
            return cls._checked(values)
        except ConfigError as error:
            raise ConfigError(f"{NAME}: {error}") from error

    @classmethod
    def _checked(cls, values: dict[str, Any]) -> Self:
        for key in values:
            if key not in KEYS:
                raise unknown(key, KEYS)
        for key in ("aggregator", "token"):
            if key not in values:
                raise ConfigError(f"{key} is missing")
        settings = values.pop("settings", {})
        if not isinstance(settings, dict):
            raise ConfigError(f"settings = {settings!r}: expected a table, [settings]")
        return cls(**{key: str(value) for key, value in values.items()}, settings=settings)

    def dump(self) -> bytes:
        named = {"aggregator": self.aggregator, "token": self.token} | ({"device": self.device} if self.device else {})
        text = to_toml(named) + (f"\n[settings]\n{to_toml(self.settings)}" if self.settings else "")
        return text.encode()


def to_toml(values: Mapping[str, Any]) -> str:
    """Format values as TOML, one line each. Dates become strings."""
    return "".join(f"{key} = {_inline(value)}\n" for key, value in values.items())


def _inline(value: Any) -> str:
    """Scalars look the same in TOML and JSON, except for DEL."""
    if isinstance(value, dict):
        return f"{{{', '.join(f'{_inline(key)} = {_inline(each)}' for key, each in value.items())}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_inline, value))}]"
    return json.dumps(value, ensure_ascii=False, default=str).replace("\x7f", r"\u007f")


# --- Applying the file ---
# The settings go to edge.toml and the token to the agent's state folder. The file is overwritten and removed last, so
# after a power cut at any step, the next boot starts over. On a read-only card the file remains, and its stored digest
# keeps the device from rejoining on every boot.
#
# This runs as root, but switches to the agent's user to write to that user's folders. A planted symlink therefore gives
# the user no extra access.

BOOT_FOLDERS: Final = (Path("/boot/firmware"), Path("/boot"))
"""Mount points of the boot partition: first in current Raspberry Pi OS and Debian, then in older systems."""
ERROR_FILE: Final = "bitfleet-error.txt"
"""Written next to an invalid file, so that the user can read the error on another machine."""
TAKEN: Final = "boot-file"
"""The file in the state folder that holds the SHA-256 of the last boot file applied."""


class TakeoverError(ExpectedError):
    """The boot file was not applied; the message says why and what to do."""


def find_boot_file(folders: tuple[Path, ...] = BOOT_FOLDERS) -> Path | None:
    return next((path for folder in folders if (path := folder / NAME).is_file()), None)


def take_over(file: Path, settings: Path = INSTALLED_SETTINGS) -> str:
    """Apply the settings in `file`, remove it, and return a one-line summary.

    Raises TakeoverError if the file is invalid, or a disk is full or read-only. The file then remains, and the error is
    written next to it.
    """
    complaint = file.with_name(ERROR_FILE)
    try:
        message = _take_over(file, settings)
    except (ConfigError, OSError) as error:
        advice = "correct it and start again" if isinstance(error, ConfigError) else "is the card full or worn out?"
        with suppress(OSError):
            write_atomic(complaint, f"{error}\n{advice}\n".encode())
        with suppress(OSError), _as_owner(waiting_file().parent):
            Waiting(default_device()).show(for_operator(f"{error}; {advice}"))
        raise TakeoverError(f"{file}: {error}; {advice}") from error
    with suppress(OSError):
        complaint.unlink(missing_ok=True)
    return message


def _take_over(file: Path, settings: Path) -> str:
    data = read_settings_bytes(file)
    boot = BootFile.parse(data)
    values = (read_toml(settings) if settings.exists() else {}) | boot.values
    config = read_config(overrides=values)
    digest = sha256(data).hexdigest().encode()
    taken = config.state_dir / TAKEN
    if not taken.exists() or taken.read_bytes() != digest:
        _keep_settings(settings, values, config)
        with _as_owner(config.state_dir):
            forget_membership(config.state_dir)  # the token may be for another fleet
            write_atomic(config.token_path, boot.token.encode())
            write_atomic(taken, digest)
    try:
        _erase(file)
    except OSError as error:
        return f"{file}: taken over, but its token cannot be erased ({error.strerror}): keep the card safe"
    return f"{file}: taken over; this device will join {boot.aggregator} as {config.device}"


def _keep_settings(path: Path, values: dict[str, object], config: Config) -> None:
    """Write the settings so that only the agent can read them, because a meter's URL may contain a password."""
    head = f"# From {NAME} on the boot partition. Run {spell('doctor')} to check these settings.\n"
    write_atomic(path, (head + to_toml(values)).encode(), mode=0o640)
    os.chown(path, -1, owner_ids(config.state_dir)[1])


def _erase(file: Path) -> None:
    """Overwrite in place, then remove, since FAT keeps the bytes of a removed file.

    A worn card may still keep a copy.
    """
    with file.open("r+b") as opened:
        opened.write(bytes(file.stat().st_size))
        opened.flush()
        os.fsync(opened.fileno())
    remove(file)


@contextmanager
def _as_owner(folder: Path) -> Iterator[None]:
    """Access files as the owner of `folder` during the block."""
    owner, group = owner_ids(folder)
    before = (os.geteuid(), os.getegid())
    os.setegid(group)
    os.seteuid(owner)
    try:
        yield
    finally:
        os.seteuid(before[0])
        os.setegid(before[1])


if __name__ == "__main__" and (file := find_boot_file()) is not None:
    try:
        print(printable(take_over(file)))
    except TakeoverError as error:
        sys.exit(printable(str(error)))
