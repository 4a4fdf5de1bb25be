"""Back up a running fleet to a single file. A fleet with SQLite needs no database library for that.

The file is a tar archive, gzipped if its name ends in .gz or .tgz. It contains a snapshot of the database (always as
SQLite), the state folder's other files, and finally `backup.json` with the SHA-256 of each. Blobs are
immutable and are not deleted during a backup, so they match the snapshot. Only the owner can read the archive, as it
holds the fleet's keys.
"""

import errno
import gzip
import io
import json
import os
import shutil
import sqlite3
import tempfile
import time
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing, nullcontext, suppress
from fnmatch import fnmatchcase
from hashlib import sha256
from itertools import count
from pathlib import Path
from typing import BinaryIO, Final

from bitfleet.aggregator.errors import DISK_FULL, AggregatorError, storage_failure
from bitfleet.aggregator.storage import state_dir
from bitfleet.aggregator.storage.blobs import DIGEST_LENGTH, BlobReader
from bitfleet.aggregator.storage.state_dir import FLEET_ID, REPAIR_ANYWAY, SERVER_KEY
from bitfleet.common.files.cache import UNPACKED
from bitfleet.common.files.formats import TAR
from bitfleet.common.files.outputs import open_output
from bitfleet.common.files.remembered import MEMORY_FILE, Memory
from bitfleet.common.files.tar import tarfile
from bitfleet.common.files.writing import OWNER_ONLY
from bitfleet.common.progress import Progress
from bitfleet.protocol.wire.signing import KEY_BYTES


class BackupError(AggregatorError):
    """A backup cannot be written or restored. The message names the file and says what to do."""


# --- the files of a state folder that a backup holds: no pictures, no features of single ones, no passwords ---

_LEFT_OUT: Final = frozenset(
    {state_dir.LOCK, state_dir.DATABASE_URL, REPAIR_ANYWAY, "broker", "page", "test-features", "timing", UNPACKED.name}
)
"""Files that are made again, the database URL, and the answer to one loss of files."""
_OF_THE_AGENT: Final = ("models/*", "helper/*", "work/trained-folds*", "work/fold-order*", "work/held_out")
"""What is kept from the folders of the agent of `serve --data`. The rest are its caches, and a camera's pictures."""


def _list_files(state: Path, own: set[Path]) -> dict[str, Path]:
    """Return the files by their names in the archive, without the database. `own` are the files of this backup."""
    skipped = own | {state.resolve()} | _picture_sources(state)
    files = {}
    for top in sorted(state.iterdir()):
        if top.name in _LEFT_OUT or top.name.startswith(state_dir.DATABASE):
            continue
        for path in _agent_files(top, skipped) if top.name == state_dir.LOCAL_AGENT else _files(top, skipped):
            files[str(path.relative_to(state))] = path
    return files


def _read_without_secrets(path: Path) -> bytes:
    """Return a file of remembered settings as a backup holds it."""
    try:
        return Memory.read(path).withhold_secrets().to_bytes()
    except (ValueError, TypeError):
        return b""  # it stays damaged, so that a restored fleet asks for its settings


def reject_broken_link(path: Path) -> None:
    if path.is_symlink() and not path.exists():
        raise BackupError(f"{path} is a link to {path.readlink()}, which does not exist: is its disk mounted?")


def _picture_sources(state: Path) -> set[Path]:
    """The owner may keep pictures in the state folder, which is a container's only volume."""
    with suppress(OSError, ValueError, TypeError):
        used = Memory.read(state / MEMORY_FILE).used
        return {Path(value).resolve() for key, value in used.items() if key == "data" or key.endswith("holdout")}
    return set()


def _agent_files(agent: Path, skipped: set[Path]) -> Iterator[Path]:
    for path in _files(agent, skipped | {(agent / "camera").resolve()}):
        name = str(path.relative_to(agent))
        if path.parent == agent or any(fnmatchcase(name, pattern) for pattern in _OF_THE_AGENT):
            yield path


def _files(path: Path, skipped: set[Path]) -> Iterator[Path]:
    """Yield a file, or those below a folder. Links are followed, except into a loop."""
    real = Path(os.path.realpath(path))
    if real in skipped or path.name.startswith(".") or path.name == "lost+found":  # only root can read that
        return
    if path.is_dir():
        with suppress(FileNotFoundError):  # a running agent removes folders
            for below in sorted(path.iterdir()):
                yield from _files(below, skipped | {real})
    elif path.is_file():
        yield path
    else:
        reject_broken_link(path)


# --- writing a backup ---

INDEX: Final = "backup.json"
FORMAT: Final = 1
_IDENTITY: Final = (FLEET_ID, SERVER_KEY)
"""The files that tell whose backup an archive is. They come first in it."""
_FASTEST: Final = 1
"""Models hardly shrink, so gzip's higher levels only cost time."""
_PIECE: Final = 1 << 20
_SCRATCH: Final = ".bitfleet-backup-"
_ABANDONED_S: Final = 86_400.0
BEFORE_DAMAGE: Final = ".before-damage"
OTHER_FLEET: Final = ".other-fleet"
_NEWEST: Final = "SELECT {0} FROM {1} WHERE (job, version) IN (SELECT job, max(version) FROM {1} GROUP BY job)"
_IN_USE: Final = (
    "SELECT digest FROM device_sums",
    "SELECT digest FROM quantized_backbones",
    "SELECT DISTINCT pinned_digest FROM devices WHERE NOT revoked",
    *(_NEWEST.format(column, "models") for column in ("digest", "held_out", "confidence")),
    _NEWEST.format("digest", "exports"),
)
"""Plain SQL, because a backup may have any schema."""

OnDamage = Callable[[str], object]
"""Called with each missing or damaged file, as a path in the state folder."""


def back_up(
    state: Path,
    target: Path,
    progress: Progress,
    on_damage: OnDamage = lambda _: None,
    on_kept: Callable[[Path], object] = lambda _: None,
) -> int:
    """Back up a state folder, which may be in use, and return the number of files. `progress` counts bytes.

    The file at `target` is replaced only by a sound backup of the same fleet. Otherwise it is kept under a name with
    the suffix `BEFORE_DAMAGE` or `OTHER_FLEET`, which `on_kept` is told.

    Raises:
        BackupError: there is no fleet in the directory, its database is damaged, or a link in it is broken.
        StoreError: its database is on a server and cannot be read.
        OSError, OutputError: the backup cannot be written; nothing is left behind.
    """
    reject_broken_link(state / state_dir.BLOBS)
    database = state_dir.database_of(state)
    if isinstance(database, Path) and not database.is_file():
        raise BackupError(f"{state} holds no {state_dir.DATABASE}: expected an aggregator's state folder")
    blobs = BlobReader(state / state_dir.BLOBS)
    real = target.resolve()
    try:
        with open_output(target, TAR, mode=OWNER_ONLY, keeps_earlier=False) as file, blobs.held():
            scratch = real.parent if file.seekable() and os.access(real.parent, os.W_OK) else state
            _remove_abandoned(scratch)
            with tempfile.TemporaryDirectory(dir=scratch, prefix=_SCRATCH) as folder:
                snapshot = Path(folder) / state_dir.DATABASE
                _copy(database, snapshot)
                files = {state_dir.DATABASE: snapshot} | _list_files(state, {real})
                written = _write(file, target.suffix in {".gz", ".tgz"}, files, progress)
                is_damaged = count_damaged(snapshot, blobs, on_damage, intact=_sound_blobs(written))
            file.flush()
            if kept := _keep_earlier(real, written, is_damaged=bool(is_damaged)):
                on_kept(kept)
    except Exception as error:
        if storage_failure(error) == DISK_FULL:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(target)) from error
        if getattr(error, "sqlite_errorname", "") in {"SQLITE_CORRUPT", "SQLITE_NOTADB"}:
            raise BackupError(f"database {database} is damaged ({error}): restore a backup") from error
        raise
    return len(written)


def _keep_earlier(target: Path, written: Mapping[str, str], *, is_damaged: bool) -> Path | None:
    """Rename the file that the new backup must not replace, if any, and return its new path."""
    if not target.is_file() or not target.stat().st_size:
        return None
    kept = target.with_name(f"{target.name}{BEFORE_DAMAGE}")
    if _identity_in(target) != {name: written[name] for name in _IDENTITY if name in written}:
        names = (f"{target.name}{OTHER_FLEET}-{number}" for number in count(1))
        kept = next(path for path in map(target.with_name, names) if not path.exists())
    elif not is_damaged or kept.exists():
        return None
    return target.rename(kept)


def _identity_in(backup: Path) -> dict[str, str] | None:
    """Return the digests of an archive's `_IDENTITY`. None if it cannot be read."""
    found = {}
    try:
        with tarfile.open(backup) as archive:
            for member in archive:
                if member.name in _IDENTITY and (content := archive.extractfile(member)):
                    found[member.name] = sha256(content.read()).hexdigest()
                if len(found) == len(_IDENTITY):
                    break
    except (tarfile.TarError, EOFError, OSError, zlib.error):
        return None
    return found


def count_damaged(database: Path, blobs: BlobReader, on_damage: OnDamage, intact: Collection[str] = ()) -> int:
    """Check a database, the key, all blobs, and that those in use exist. Count the missing or damaged files.

    `intact` has the blobs that were just verified.
    """
    with closing(sqlite3.connect(database)) as connection:
        if (found := connection.execute("PRAGMA quick_check(1)").fetchone()[0]) != "ok":
            raise BackupError(f"the database of {blobs.folder.parent} is damaged ({found}): restore a backup")
        digests = blobs.digests()
        for query in _IN_USE:
            with suppress(sqlite3.OperationalError):  # an older schema lacks the table or column
                digests |= {digest for (digest,) in connection.execute(query)}
    for digest in sorted(each for each in digests if len(each) == DIGEST_LENGTH):
        if digest not in intact:
            blobs.is_intact(digest)
    state = blobs.folder.parent
    names = [str(blobs.file(digest).relative_to(state)) for digest in sorted(blobs.damaged)]
    key = state / SERVER_KEY
    if key.stat().st_size != KEY_BYTES if key.exists() else (state / state_dir.VERSION).exists():
        names.append(SERVER_KEY)
    for name in names:
        on_damage(name)
    return len(names)


def _sound_blobs(written: Mapping[str, str]) -> set[str]:
    return {digest for name, digest in written.items() if name.endswith(f"/{digest}")}


def _copy(database: Path | str, snapshot: Path) -> None:
    """Copy a database to a SQLite file, page by page or, from a server, row by row."""
    if isinstance(database, Path):
        with closing(sqlite3.connect(database)) as live, closing(sqlite3.connect(snapshot)) as copy:
            live.backup(copy)
        return
    from bitfleet.aggregator.storage.copying import copy_to_file  # noqa: PLC0415 (SQLAlchemy is slow to import)

    copy_to_file(database, snapshot)


def _remove_abandoned(parent: Path) -> None:
    """Remove the copies of the database that killed backups have left."""
    for folder in parent.glob(f"{_SCRATCH}*"):
        with suppress(OSError):
            if time.time() - folder.stat().st_mtime > _ABANDONED_S:
                shutil.rmtree(folder)


class _HashingReader:
    """Hashes what the archive takes from a file, so that the index fits even if the file changes afterwards."""

    def __init__(self, raw: BinaryIO, on_read: Callable[[int], object]) -> None:
        self.digest = sha256()
        self._raw = raw
        self._on_read = on_read

    def read(self, size: int = -1, /) -> bytes:
        data = self._raw.read(size)
        self.digest.update(data)
        self._on_read(len(data))
        return data


def _write(file: BinaryIO, is_gzipped: bool, files: Mapping[str, Path], progress: Progress) -> dict[str, str]:
    """Write the archive, and return the digests of its files by name."""
    total_bytes = sum(map(_size_of, files.values()))
    done_bytes = 0

    def count_bytes(length: int) -> None:
        nonlocal done_bytes
        done_bytes += length
        progress(min(done_bytes, total_bytes), total_bytes)

    digests = {}
    packing = gzip.GzipFile("", "wb", _FASTEST, file) if is_gzipped else nullcontext(file)
    with packing as stream, tarfile.open(fileobj=stream, mode="w|", bufsize=_PIECE, copybufsize=_PIECE) as archive:
        for name in sorted(files, key=lambda name: name not in _IDENTITY):
            path = files[name]
            try:
                source = io.BytesIO(_read_without_secrets(path)) if path.name == MEMORY_FILE else path.open("rb")
            except FileNotFoundError:  # a running agent replaces its files; `count_damaged` names a missing blob
                continue
            with source:
                digests[name] = _add(archive, name, source, count_bytes)
        index = json.dumps({"format": FORMAT, "made_at": time.time(), "files": digests}).encode()
        _add(archive, INDEX, io.BytesIO(index), count_bytes)
    progress(total_bytes, total_bytes)
    return digests


def _size_of(path: Path) -> int:
    with suppress(FileNotFoundError):
        return path.stat().st_size
    return 0


def _add(archive: tarfile.TarFile, name: str, source: BinaryIO, on_read: Callable[[int], object]) -> str:
    """Add an open file that only its owner can read, and return its digest."""
    entry = tarfile.TarInfo(name)
    entry.size = source.seek(0, os.SEEK_END)
    entry.mode = OWNER_ONLY
    entry.mtime = int(time.time() if isinstance(source, io.BytesIO) else os.fstat(source.fileno()).st_mtime)
    source.seek(0)
    reader = _HashingReader(source, on_read)
    archive.addfile(entry, reader)
    return reader.digest.hexdigest()
