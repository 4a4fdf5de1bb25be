"""The keys to the page. The device stores only their digests, and reads them again for every request."""

import json
import secrets
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic

KEY_BYTES: Final = 16
MAX_KEYS: Final = 50
"""Beyond this, the oldest key stops working."""
SECRET_BYTES: Final = 32


def new_key() -> str:
    return secrets.token_urlsafe(KEY_BYTES)


def digest_of(key: str) -> str:
    return sha256(key.encode(errors="replace")).hexdigest()


class Keys:
    """The keys in a folder. `configured` is the digest in the settings, which is valid until it is revoked."""

    def __init__(self, folder: Path, configured: str = "") -> None:
        self._file = folder / "keys.json"
        self._configured = configured

    def digests(self) -> list[str]:
        """Return the digests of all valid keys."""
        valid, revoked = self._read()
        return [*valid, self._configured] if self._configured and self._configured not in revoked else valid

    def add(self, *, revoke_others: bool = False) -> str:
        """Create a key. Raises OSError."""
        valid, revoked = self._read()
        if revoke_others:
            valid = []
            revoked = sorted({*revoked, self._configured, *self._noted()} - {""})
        key = new_key()
        write_atomic(
            self._file, json.dumps({"valid": [*valid, digest_of(key)][-MAX_KEYS:], "revoked": revoked}).encode()
        )
        return key

    def note_configured(self) -> None:
        """Store the configured digest, so that a command that was not given the settings can revoke it too."""
        if self._configured and self._noted() != [self._configured]:
            write_atomic(self._file.with_name("configured-key"), self._configured.encode())

    def signing_secret(self) -> bytes:
        """Return what signs the URLs of pictures. It is stored, so that those of an open page outlast a restart."""
        file = self._file.with_name("signing-secret")
        with suppress(OSError):
            if len(stored := file.read_bytes()) == SECRET_BYTES:
                return stored
        secret = secrets.token_bytes(SECRET_BYTES)
        with suppress(OSError):  # the page also works on a full disk
            write_atomic(file, secret)
        return secret

    def _noted(self) -> list[str]:
        try:
            return [self._file.with_name("configured-key").read_text(encoding="ascii", errors="replace")]
        except FileNotFoundError:
            return []

    def _read(self) -> tuple[list[str], list[str]]:
        """If the file is damaged, no key is valid, since any might have been revoked."""
        try:
            stored = json.loads(self._file.read_bytes())
            return list(map(str, stored["valid"])), list(map(str, stored["revoked"]))
        except FileNotFoundError:
            return [], []
        except (OSError, ValueError, LookupError, TypeError):
            return [], [self._configured]
