"""A folder of results that can be computed again, each in a file named by its key.

A file is the SHA-256 of key and body, 32 bytes, then the body. The key is in the digest so that a renamed file counts
as damaged. Anyone who can write to the folder can replace results, so give only its owner access.
"""

from hashlib import sha256
from pathlib import Path
from types import ModuleType
from typing import Final

from bitfleet.common.files.writing import write_atomic

DIGEST_BYTES: Final = 32
MAX_ENTRY_BYTES: Final = 1 << 31
"""Protocol Buffers limit a single ONNX file to 2 GiB."""


def read_entry(folder: Path, key: str) -> bytes | None:
    """Return the body of an entry, or None if it is missing or damaged."""
    path = folder / key
    try:
        if not path.is_file() or path.stat().st_size > MAX_ENTRY_BYTES:
            return None
        with path.open("rb", buffering=0) as file:
            digest = file.read(DIGEST_BYTES)
            body = file.readall()
    except OSError:
        return None
    return body if digest == _digest(key, body) else None


def write_entry(folder: Path, key: str, body: bytes) -> None:
    """Store an entry atomically, replacing any with the same key. Raises OSError, and then leaves nothing behind."""
    write_atomic(folder / key, _digest(key, body) + body)


def source_digest(*packages: ModuleType) -> str:
    """Hash the source of packages for a key, because it changes more often than their version."""
    code = sha256()
    for package in packages:
        folder = Path(package.__path__[0])
        for path in sorted(folder.rglob("*.py")):
            code.update(str(path.relative_to(folder)).encode() + sha256(path.read_bytes()).digest())
    return code.hexdigest()


def _digest(key: str, body: bytes) -> bytes:
    whole = sha256(key.encode())
    whole.update(body)
    return whole.digest()
