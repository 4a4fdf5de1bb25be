"""A helper's durable state: its key for seeds, and the set of devices whose masks it summed in each round.

    key       32 bytes, X25519
    opened    the key's public half, then a line for each round: its id, and the SHA-256 of its set of devices

A helper that forgot a round could be asked for the same set minus one device, which would reveal that device's mask.
Each line is therefore on disk before its sum is sent. If the list is missing, damaged or for another key, the key is
replaced, so nothing encrypted for the old key can be opened again.
"""

import os
import re
from pathlib import Path
from typing import Final, Self

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.storage.files import remove
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.privacy.sealing import HelperKey

KEY_FILE: Final = "key"
LIST_FILE: Final = "opened"
_LINE: Final = re.compile(r"([0-9a-f]{32}) ([0-9a-f]{64})", re.ASCII)


class OpenedRounds:
    """The key and the list of rounds stored in one folder."""

    def __init__(self, folder: Path, key: HelperKey, digests: dict[bytes, bytes]) -> None:
        self.key = key
        self._path = folder / LIST_FILE
        self._digests = digests

    @classmethod
    def open(cls, folder: Path) -> tuple[Self, str]:
        """Open or create the key and the list. Also returns a message if they had to be replaced."""
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        if not (folder / KEY_FILE).exists():
            return cls._begin(folder), ""
        try:
            key = HelperKey((folder / KEY_FILE).read_bytes())
            return cls(folder, key, _read(folder / LIST_FILE, key.public)), ""
        except (FileNotFoundError, ValueError, ProtocolError) as error:
            return cls._begin(folder), f"helper's key replaced, and rounds that wait for it are lost: {error}"

    @classmethod
    def _begin(cls, folder: Path) -> Self:
        key = HelperKey.generate()
        remove(folder / KEY_FILE)  # a kill from here on leaves no key, and the next start begins again
        write_atomic(folder / LIST_FILE, f"{key.public.hex()}\n".encode())
        write_atomic(folder / KEY_FILE, key.raw)
        return cls(folder, key, {})

    def record(self, round_id: bytes, digest: bytes) -> bool:
        """Durably record a round's device set. Returns False, changing nothing, if the round has a different set."""
        known = self._digests.get(round_id)
        if known is None:
            with self._path.open("ab") as file:
                file.write(f"{round_id.hex()} {digest.hex()}\n".encode())
                file.flush()
                os.fsync(file.fileno())
            self._digests[round_id] = digest
        return known in {None, digest}


def _read(path: Path, public: bytes) -> dict[bytes, bytes]:
    """Read the digest of each round. A last line cut short by a power cut is dropped; its sum was never sent."""
    data = path.read_bytes()
    whole, _, rest = data.rpartition(b"\n")
    if rest:
        write_atomic(path, whole, b"\n")
    head, *lines = whole.decode("ascii", errors="replace").split("\n")
    if head != public.hex():
        raise ValueError(f"{path} belongs to another key")
    found = [_LINE.fullmatch(line) for line in lines]
    if None in found:
        raise ValueError(f"{path}: line {found.index(None) + 2} is damaged")
    return {bytes.fromhex(match[1]): bytes.fromhex(match[2]) for match in found if match}
