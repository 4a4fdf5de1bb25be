"""Apply the settings of `bitfleet.toml` on the boot partition, and erase the token there.

The settings go to edge.toml and the token to the agent's state folder. The file is overwritten and removed last, so
after a power cut at any step, the next boot starts over. On a read-only card the file remains, and its stored digest
keeps the device from rejoining on every boot.

This runs as root, but switches to the agent's user to write to that user's folders. A planted symlink therefore gives
the user no extra access.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.common.spelling import spell
from bitfleet.common.text_files import read_settings_bytes
from bitfleet.edge.connection.membership import forget_membership
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import Config, default_device, read_config, read_toml
from bitfleet.edge.storage.files import owner_ids, remove
from bitfleet.edge.system.first_boot.boot_file import NAME, BootFile, to_toml
from bitfleet.edge.system.waiting import Waiting, for_operator, waiting_file
from bitfleet.protocol.errors import ExpectedError

BOOT_FOLDERS: Final = (Path("/boot/firmware"), Path("/boot"))
"""Mount points of the boot partition: first in current Raspberry Pi OS and Debian, then in older systems."""
SETTINGS: Final = Path("/etc/bitfleet/edge.toml")
ERROR_FILE: Final = "bitfleet-error.txt"
"""Written next to an invalid file, so that the user can read the error on another machine."""
TAKEN: Final = "boot-file"
"""The file in the state folder that holds the SHA-256 of the last boot file applied."""


class TakeoverError(ExpectedError):
    """The boot file was not applied; the message says why and what to do."""


def find(folders: tuple[Path, ...] = BOOT_FOLDERS) -> Path | None:
    return next((path for folder in folders if (path := folder / NAME).is_file()), None)


def take_over(file: Path, settings: Path = SETTINGS) -> str:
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
