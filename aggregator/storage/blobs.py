"""Content-addressed storage for updates, base models, global models and ONNX files.

A blob is written once and never changed: temporary file, fsync, rename, fsync of the folder. After a power cut a
name either holds exactly its content or does not exist.

A blob that resembles another is stored as `<digest>.patch` (`protocol.model.patch`). Its base is always a whole file.
"""

import errno
import fcntl
import logging
import os
import shutil
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.common.files.writing import sync_path, write_atomic
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model import patch
from bitfleet.protocol.wire.messages import MAX_PAYLOAD_BYTES

DIGEST_LENGTH: Final = 64
PATCH_SUFFIX: Final = ".patch"
_PIECE_BYTES: Final = 1 << 18
PATCH_SHARE: Final = 4
"""A patch is used if it has at most a quarter of the file's size."""


class BlobError(AggregatorError):
    """A blob is missing or does not match its name; the message names the file and what to do."""


class BlobReader:
    """Read-only access to files named by their SHA-256, in up to 256 subfolders. Safe while an aggregator runs.

    Attributes:
        damaged: the blobs that could not be read, until they are stored again (`aggregator.health.maintenance.repair`).
        awaited: the missing blobs for which work is suspended (`aggregator.health.maintenance.retention`).
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.damaged = set[str]()
        self.awaited = frozenset[str]()

    def digests(self) -> set[str]:
        """List the blobs that have a file."""
        names = (path.name.removesuffix(PATCH_SUFFIX) for path in self.folder.glob("??/[!.]*"))
        return {name for name in names if len(name) == DIGEST_LENGTH}

    def path(self, digest: str) -> Path:
        """Return the path of a whole blob, whether or not it exists; raise BlobError if the digest is malformed."""
        if len(digest) != DIGEST_LENGTH or not set(digest) <= set("0123456789abcdef"):
            raise BlobError(f"blob {digest[:80]!r}: expected {DIGEST_LENGTH} lower-case hexadecimal digits")
        return self.folder / digest[:2] / digest

    def file(self, digest: str) -> Path:
        """Return the file in which a blob is stored: its patch, if it has one and no whole file."""
        path = self.path(digest)
        return patched if not path.is_file() and (patched := path.with_suffix(PATCH_SUFFIX)).is_file() else path

    def base_of(self, digest: str) -> str:
        """Return the blob that a patched one needs. Empty for any other."""
        with suppress(OSError, RemoteProtocolError), self.file(digest).open("rb") as file:
            if file.name.endswith(PATCH_SUFFIX):
                return patch.base_of(file.read(patch.HEAD_BYTES)).hex()
        return ""

    @contextmanager
    def held(self) -> Iterator[None]:
        """Prevent blobs from being deleted during the block.

        Use this between looking up a digest and reading the blob, or between writing a blob and adding its row. The
        thread that writes to the database does not need it.
        """
        with _locked(self.folder, fcntl.LOCK_SH):
            yield

    def __contains__(self, digest: str) -> bool:
        return self.path(self.base_of(digest) or digest).is_file()

    def get(self, digest: str) -> bytes:
        """Return a blob's content; raise BlobError if it is missing or damaged."""
        path = self.file(digest)
        with self._verifying(digest) as add_to_digest:
            data = path.read_bytes()
            if path.suffix:
                data = patch.apply(self.path(patch.base_of(data).hex()).read_bytes(), data, MAX_PAYLOAD_BYTES)
            add_to_digest(data)
        return data

    def stream(self, digest: str) -> Iterator[bytes | memoryview]:
        """Like `get`, in small pieces. Damage is only reported after the last, so read them all."""
        with self._verifying(digest) as add_to_digest:
            for piece in self._pieces(digest):
                add_to_digest(piece)
                yield piece

    def is_intact(self, digest: str) -> bool:
        """Like `get`, but need hardly any memory, and only say whether the blob could be read."""
        with suppress(BlobError):
            deque(self.stream(digest), maxlen=0)
            self.damaged.discard(digest)
            return True
        return False

    @contextmanager
    def _verifying(self, digest: str) -> Iterator[Callable[[bytes | memoryview], None]]:
        """Raise BlobError unless the block can read the blob, and passes exactly its content to the function."""
        whole = sha256()
        try:
            yield whole.update
            is_intact = whole.hexdigest() == digest
        except FileNotFoundError:
            self.damaged.add(digest)
            raise BlobError(
                f"blob {digest} is not in {self.folder}: it has expired or was lost; a backup may have it"
            ) from None
        except (RemoteProtocolError, OSError) as error:
            if isinstance(error, OSError) and error.errno != errno.EIO:  # a worn card reports EIO
                raise
            is_intact = False
        if not is_intact:
            self.damaged.add(digest)
            raise BlobError(f"blob {self.file(digest)} is damaged: its content does not match its digest")

    def _pieces(self, digest: str) -> Iterator[bytes | memoryview]:
        base = self.base_of(digest)
        with self.path(base or digest).open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            steps = patch.steps(self.file(digest).read_bytes(), size, MAX_PAYLOAD_BYTES) if base else [(b"", 0, size)]
            for new, start, length in steps:
                yield new
                for at in range(start, start + length, _PIECE_BYTES):
                    yield os.pread(file.fileno(), min(_PIECE_BYTES, start + length - at), at)


class Blobs(BlobReader):
    """Read and write access for the process that owns the folder. Counts the files and bytes that it deletes."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.removed_files = self.removed_bytes = 0
        folder.mkdir(parents=True, exist_ok=True)
        for leftover in folder.glob("*/.*"):
            leftover.unlink()

    def put(self, data: bytes, digest: str = "", like: Iterable[str] = ()) -> str:
        """Store `data` durably and return its SHA-256, which can be given as `digest` if it is known.

        If it differs little from one of the blobs in `like`, only the difference is written.

        Raises:
            OSError: it cannot be written; nothing is left behind.
        """
        digest = digest or sha256(data).hexdigest()
        path = self.path(digest)
        before = self.file(digest)
        if digest not in self or not self.is_intact(digest):
            self._make_folder_for(path)
            patched = None if path.exists() else self._patch_for(digest, data, like)
            write_atomic(path.with_suffix(PATCH_SUFFIX) if patched else path, patched or data)
            if before.suffix and not patched:
                before.unlink()
        self.damaged.discard(digest)
        return digest

    def put_patch(self, patched: bytes, digest: str) -> None:
        """Like `put`, for a blob that is given as a patch of a whole one. Raises BlobError or OSError."""
        if self.file(digest).exists():  # it may be damaged, and the base of others
            base = patch.base_of(patched).hex()
            self.put(patch.apply(self.get(base), patched, MAX_PAYLOAD_BYTES), digest, like=[base])
            return
        self._make_folder_for(self.path(digest))
        write_atomic(self.path(digest).with_suffix(PATCH_SUFFIX), patched)
        self.damaged.discard(digest)

    def _make_folder_for(self, path: Path) -> None:
        if not path.parent.exists():
            path.parent.mkdir(exist_ok=True)
            sync_path(self.folder)

    def _patch_for(self, digest: str, data: bytes, like: Iterable[str]) -> bytes | None:
        """Return a small patch against the stored file that is closest in size, if there is one."""
        bases = {self.base_of(each) or each for each in like if each and each in self} - {digest}
        with suppress(BlobError, ValueError):
            base = min(sorted(bases), key=lambda each: abs(self.path(each).stat().st_size - len(data)))
            made = patch.make(self.get(base), bytes.fromhex(base), data)
            return made if PATCH_SHARE * len(made) <= len(data) else None
        return None

    def sizes(self) -> dict[str, int]:
        """Return the bytes that each blob takes on disk."""
        found = {}
        for place in self.folder.iterdir():
            with os.scandir(place) as files:
                found.update({_digest_of(file): file.stat().st_size for file in files if not file.name.startswith(".")})
        return {name: size for name, size in found.items() if len(name) == DIGEST_LENGTH}

    def remove(self, digests: Iterable[str]) -> tuple[int, int]:
        """Delete blobs, unless a reader holds the folder. Return the number of files and bytes deleted."""
        files = size_bytes = 0
        try:
            with _locked(self.folder, fcntl.LOCK_EX | fcntl.LOCK_NB):
                for path in map(self.file, digests):
                    size_bytes += path.stat().st_size
                    path.unlink()
                    files += 1
        except BlockingIOError:
            pass
        self.removed_files += files
        self.removed_bytes += size_bytes
        return files, size_bytes


@contextmanager
def _locked(folder: Path, how: int) -> Iterator[None]:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, how)
        yield
    finally:
        os.close(descriptor)


def _digest_of(file: os.DirEntry[str]) -> str:
    return file.name.removesuffix(PATCH_SUFFIX)


# --- limits: the free space needed to open a round, and how much old data `retention` keeps ---

MB: Final = 1_000_000
KEEP_FREE_MB: Final = 200
"""Enough for over a hundred one-bit updates of a full ResNet18, or four copies of the model."""

log = logging.getLogger("bitfleet.aggregator")


@dataclass(frozen=True, slots=True)
class Keep:
    """Limits on old files: the number of rounds whose models are kept, and the total size in MB. 0 means no limit."""

    rounds: int = 20
    mb: int = 5000


class Space:
    """Monitors the free space on a folder's disk. No round is opened below `keep_free_mb`."""

    def __init__(self, folder: Path, keep_free_mb: int) -> None:
        self._folder = folder
        self._keep_free_mb = keep_free_mb
        self._warned = False

    @property
    def free_bytes(self) -> int:
        try:
            return shutil.disk_usage(self._folder).free
        except FileNotFoundError:  # the status must still be able to report the missing files
            return shutil.disk_usage(self._folder.parent).free

    @property
    def complaint(self) -> str:
        """A message about low disk space; empty if there is enough."""
        free_mb = self.free_bytes // MB
        if free_mb >= self._keep_free_mb:
            return ""
        limit = f"keep_free_mb = {self._keep_free_mb}"
        return f"the disk of {self._folder} has {free_mb} MB left, below {limit}: free up space"

    def is_short(self) -> bool:
        """Whether there is too little space for a round; logs when that changes."""
        complaint = self.complaint
        if bool(complaint) != self._warned:
            self._warned = bool(complaint)
            log.warning("%s", f"cannot open a round: {complaint}" if complaint else "disk space is sufficient again")
        return bool(complaint)
