"""The aggregator's secrets: owner-only files in the state folder, created at the first start."""

import logging
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Final

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.common.files.writing import close_to_others, write_atomic
from bitfleet.common.text_files import NotText, text_of
from bitfleet.protocol.wire.signing import KEY_BYTES, SigningKey

SERVER_KEY: Final = "server-key"
ADMIN_TOKEN: Final = "admin-token"  # noqa: S105 (a file name)
SHORT: Final = 16
"""A user-supplied token shorter than this can be guessed."""

log = logging.getLogger("bitfleet.aggregator")


class SecretError(AggregatorError):
    """A secret cannot be used; the message names the file and what to do."""


def server_key(folder: Path) -> SigningKey:
    """The key the aggregator signs with; devices pin its public half when they join.

    Raises:
        SecretError: the file is damaged.
    """
    path = folder / SERVER_KEY
    raw = read_or_create(path, lambda: SigningKey.generate().raw)
    if len(raw) != KEY_BYTES:
        raise SecretError(f"server key {path} has {len(raw)} bytes, expected {KEY_BYTES}: restore it from a backup")
    return SigningKey(raw)


def admin_token(folder: Path) -> str:
    """The administrator's token for the HTTP API.

    Raises:
        SecretError: the file is damaged.
    """
    path = folder / ADMIN_TOKEN
    try:
        token = text_of(read_or_create(path, lambda: secrets.token_urlsafe(32).encode())).strip()
    except NotText as error:
        raise SecretError(f"admin token {path}: {error}") from error
    if not token:
        raise SecretError(f"admin token {path} is empty: remove it to get a new one")
    if len(token) < SHORT:
        log.warning("admin token %s has %d characters and can be guessed: remove it to get a new one", path, len(token))
    return token


def read_or_create(path: Path, make: Callable[[], bytes]) -> bytes:
    """Read a secret file and restrict it to its owner. If it does not exist, create it with `make`."""
    if not path.exists():
        write_atomic(path, make())
    make_private(path)
    return path.read_bytes()


def make_private(path: Path) -> None:
    """Restrict a file or folder to its owner, and log a warning if it was open."""
    if not path.stat().st_mode & 0o077:
        return
    if close_to_others(path):
        log.warning("%s was open to other users of this machine, and is now private", path)
    else:
        log.warning("%s is open to other users of this machine, and its permissions cannot be changed", path)
