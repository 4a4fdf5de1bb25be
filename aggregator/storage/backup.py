"""Back up a running fleet to a single file, and restore it into an empty folder.

The file is a tar archive, gzipped if its name ends in .gz or .tgz. It contains a snapshot of the database (always as
SQLite), all blobs and secrets, and finally `backup.json` with the SHA-256 of each file. Blobs are immutable and are not
deleted during a backup, so they match the snapshot. Only the owner can read the archive, as it holds the fleet's keys.
"""

import io
import json
import os
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from hashlib import file_digest, sha256
from pathlib import Path
from typing import IO, Final

from sqlalchemy import insert, select

from aggregator.storage.databases import StoreError, is_disk_full
from aggregator.storage.store import Store, StoreReader
from aggregator.storage.tables import Base

try:
    from backports import tarfile  # Debian 12's Python predates 3.11.4, which added extraction filters
except ModuleNotFoundError:
    import tarfile

import errno

from sqlalchemy.exc import DBAPIError

from aggregator.errors import AggregatorError
from aggregator.security.secret_files import OWNER_ONLY, SERVER_KEY
from aggregator.storage import state_dir
from aggregator.storage._identity import REPAIR_ANYWAY, assign_id
from aggregator.storage.blobs import DIGEST_LENGTH, BlobReader
from aggregator.storage.tables import BOOT, KeyValue, Pause, Round
from export.files import sync_folder
from protocol.cli.os_errors import REMEDIES, naming
from protocol.wire.signing import KEY_BYTES

INDEX: Final = "backup.json"
FORMAT: Final = 1
UNCOUNTED: Final = (
    "the fleet was restored from a backup, which lacks the private rounds since then: add their number to earlier in"
    " the job's private, restart, and resume"
)
LEFT_OUT: Final = frozenset({state_dir.LOCK, state_dir.DATABASE_URL, REPAIR_ANYWAY, "broker", "page"})
"""Not backed up: files that are recreated at startup, the database URL, and the answer to one loss of files."""

_SCRATCH: Final = ".bitfleet-backup-"
_ABANDONED_S: Final = 86_400.0
BEFORE_DAMAGE: Final = ".before-damage"
_NEWEST: Final = "SELECT {0} FROM {1} WHERE (job, version) IN (SELECT job, max(version) FROM {1} GROUP BY job)"
_IN_USE: Final = (
    "SELECT digest FROM device_sums",
    "SELECT digest FROM quantized_backbones",
    *(_NEWEST.format(column, "models") for column in ("digest", "held_out", "confidence")),
    _NEWEST.format("digest", "exports"),
)
"""Plain SQL, because a backup may have any schema."""

OnDamage = Callable[[str], object]
"""Called with each missing or damaged file, as a path in the state folder."""
Progress = Callable[[int, int], None]
"""Called with the number of files done and the total."""


class BackupError(AggregatorError):
    """A backup cannot be written or restored. The message names the file and says what to do."""


def back_up(state: Path, target: Path, progress: Progress, on_damage: OnDamage = lambda _: None) -> int:
    """Back up a state folder, which may be in use, and return the number of files.

    If stored files are missing or damaged, an earlier backup at `target` is kept with the suffix `BEFORE_DAMAGE`.

    Raises:
        BackupError: there is no fleet in the directory, its database is damaged, or a link in it is broken.
        StoreError: its database is on a server and cannot be read.
        OSError: the backup cannot be written; nothing is left behind.
    """
    _reject_broken_link(state / state_dir.BLOBS)
    database = state_dir.database_of(state)
    if isinstance(database, Path) and not database.is_file():
        raise BackupError(f"{state} holds no {state_dir.DATABASE}: expected an aggregator's state folder")
    _remove_abandoned(target.parent)
    part = target.with_name(f".{target.name}.part")
    try:
        with naming(target):
            part.touch(OWNER_ONLY)
        blobs = BlobReader(state / state_dir.BLOBS)
        with blobs.held(), tempfile.TemporaryDirectory(dir=target.parent, prefix=_SCRATCH) as folder:
            snapshot = Path(folder) / state_dir.DATABASE
            _copy(database, snapshot)
            damaged = _damaged(snapshot, blobs, on_damage)
            members = [(snapshot, state_dir.DATABASE), *_members(state, {target.resolve(), Path(folder).resolve()})]
            with part.open("wb") as file:
                _write(file, _gzipped(target), members, progress)
                file.flush()
                os.fsync(file.fileno())
        earlier = target.with_name(f"{target.name}{BEFORE_DAMAGE}")
        if damaged and target.exists() and not earlier.exists():
            target.replace(earlier)
        part.replace(target)
    except (OSError, sqlite3.Error, DBAPIError) as error:
        if is_disk_full(error):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(target)) from error
        if getattr(error, "sqlite_errorname", "") in {"SQLITE_CORRUPT", "SQLITE_NOTADB"}:
            raise BackupError(f"database {database} is damaged ({error}): restore a backup") from error
        raise
    finally:
        with suppress(OSError):
            part.unlink()
    sync_folder(target.parent)
    return len(members)


def _damaged(database: Path, blobs: BlobReader, on_damage: OnDamage) -> int:
    """Check a database, the key, all blobs, and that those in use exist. Count the missing or damaged files."""
    with closing(sqlite3.connect(database)) as connection:
        if (found := connection.execute("PRAGMA quick_check(1)").fetchone()[0]) != "ok":
            raise BackupError(f"the database of {blobs.folder.parent} is damaged ({found}): restore a backup")
        digests = blobs.digests()
        for query in _IN_USE:
            with suppress(sqlite3.OperationalError):  # an older schema lacks the table or column
                digests |= {digest for (digest,) in connection.execute(query)}
    for digest in sorted(each for each in digests if len(each) == DIGEST_LENGTH):
        blobs.is_intact(digest)
    state = blobs.folder.parent
    names = [str(blobs.file(digest).relative_to(state)) for digest in sorted(blobs.damaged)]
    key = state / SERVER_KEY
    if key.stat().st_size != KEY_BYTES if key.exists() else (state / state_dir.VERSION).exists():
        names.append(SERVER_KEY)
    for name in names:
        on_damage(name)
    return len(names)


def _copy(database: Path | str, snapshot: Path) -> None:
    """Copy a database to a SQLite file, page by page or, from a server, row by row."""
    if isinstance(database, Path):
        with closing(sqlite3.connect(database)) as live, closing(sqlite3.connect(snapshot)) as copy:
            live.backup(copy)
        return
    with closing(StoreReader(database)) as source, closing(Store(snapshot)) as target:
        copy_all(source, target)


def _gzipped(path: Path) -> bool:
    return path.suffix in {".gz", ".tgz"}


def _members(state: Path, own: set[Path]) -> Iterator[tuple[Path, str]]:
    """Yield each file with its name in the archive. `own` are the backup's files, which may be in the same folders."""
    for top in sorted(state.iterdir()):
        if top.name not in LEFT_OUT and not top.name.startswith(state_dir.DATABASE):
            for path in _files(top, own | {state.resolve()}):
                yield path, str(path.relative_to(state))


def _files(path: Path, skipped: set[Path]) -> Iterator[Path]:
    """Yield a file, or those below a folder. Links are followed, except into a loop."""
    is_hidden = path.name.startswith(".")
    real = Path(os.path.realpath(path))
    if real in skipped or path.name == "lost+found":  # only root can read it
        return
    if path.is_dir():
        for below in sorted(path.iterdir()):
            yield from _files(below, skipped | {real})
    elif path.is_file() and not is_hidden:
        yield path
    elif not is_hidden:
        _reject_broken_link(path)


def _remove_abandoned(parent: Path) -> None:
    """Remove the copies of the database that killed backups have left."""
    for folder in parent.glob(f"{_SCRATCH}*"):
        with suppress(OSError):
            if time.time() - folder.stat().st_mtime > _ABANDONED_S:
                shutil.rmtree(folder)


def _reject_broken_link(path: Path) -> None:
    if path.is_symlink() and not path.exists():
        raise BackupError(f"{path} is a link to {path.readlink()}, which does not exist: is its disk mounted?")


def _write(file: IO[bytes], gzipped: bool, members: list[tuple[Path, str]], progress: Progress) -> None:
    digests = {}
    with tarfile.open(fileobj=file, mode="w:gz" if gzipped else "w", dereference=True) as archive:
        for done, (path, name) in enumerate(members):
            progress(done, len(members))
            with path.open("rb") as source:
                digests[name] = file_digest(source, "sha256").hexdigest()
            archive.add(path, name)
        index = json.dumps({"format": FORMAT, "made_at": time.time(), "files": digests}).encode()
        entry = tarfile.TarInfo(INDEX)
        entry.size = len(index)
        archive.addfile(entry, io.BytesIO(index))
    progress(len(members), len(members))


def restore(
    source: Path, state: Path, progress: Progress, database: str = "", on_damage: OnDamage = lambda _: None
) -> int:
    """Restore a backup, and return the number of files.

    Args:
        source: the backup file.
        state: the new state folder, which must be empty or not exist.
        progress: called after each file.
        database: the URL of an empty PostgreSQL database. By default, rows stay in a SQLite file in the folder.
        on_damage: hears of files that were damaged before the backup was made.

    Raises:
        BackupError: the archive is invalid, damaged or incomplete, or the folder is not empty.
        StoreError: this version cannot read the backup's database, or the target database is not empty.
        OSError: the folder cannot be written; nothing is left behind.
    """
    _reject_broken_link(state)
    if state.exists() and any(state.iterdir()):
        raise BackupError(f"state folder {state} is not empty: move it, or restore into another folder")
    state = state.resolve()  # a link stays, and the files go to its disk
    fresh = state.with_name(f".{state.name}.restoring")
    shutil.rmtree(fresh, ignore_errors=True)
    fresh.mkdir(mode=0o700, parents=True)
    try:
        files = _unpack(source, fresh, progress)
        _prepare_restored(fresh / state_dir.DATABASE)
        _damaged(fresh / state_dir.DATABASE, BlobReader(fresh / state_dir.BLOBS), on_damage)
        if database:
            _move(fresh, database)
        if state.exists():
            state.rmdir()
        fresh.rename(state)
    except BaseException:
        shutil.rmtree(fresh, ignore_errors=True)
        raise
    sync_folder(state.parent)
    return files


def _unpack(source: Path, folder: Path, progress: Progress) -> int:
    found: dict[str, str] = {}
    try:
        with tarfile.open(source) as archive:
            members = archive.getmembers()
            for done, member in enumerate(members):
                progress(done, len(members))
                archive.extract(member, folder, filter="data")
                found[member.name] = sha256((folder / member.name).read_bytes()).hexdigest()
    except (tarfile.TarError, EOFError, OSError) as error:
        if isinstance(error, OSError) and error.errno and (error.filename is None or error.errno in REMEDIES):
            error.filename = error.filename or str(folder.parent)
            raise
        raise BackupError(f"backup {source}: incomplete or invalid archive: {error}") from error
    progress(len(members), len(members))
    found.pop(INDEX, None)
    expected = _index(source, folder / INDEX)
    wrong = sorted(name for name in expected.keys() | found.keys() if expected.get(name) != found.get(name))
    if wrong:
        raise BackupError(
            f"backup {source}: {wrong[0]} is missing or damaged, {len(wrong)} of {len(expected)} files are affected"
        )
    return len(found)


def _index(source: Path, path: Path) -> dict[str, str]:
    try:
        index = json.loads(path.read_bytes())
        path.unlink()
        form = index["format"]
        files = dict(index["files"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise BackupError(
            f"backup {source}: no readable {INDEX} at its end: it is truncated, or not a bitfleet backup"
        ) from error
    if form != FORMAT:
        raise BackupError(f"backup {source} has format {form}: this version reads {FORMAT}")
    return files


def _prepare_restored(database: Path) -> None:
    """Account for what happened after the backup was made.

    Devices reject boot numbers below the last one they saw, so the boot counter jumps to the current Unix time. Private
    jobs are paused, because their privacy accounts lack the later rounds. The fleet gets a new id, because its files
    and rows no longer fit those that it has left behind.
    """
    store = Store(database)
    try:
        assign_id(database.parent, store)
        with store.transaction() as session:
            session.merge(KeyValue(name=BOOT, value=str(int(time.time())).encode()))
            private = {job for job, votes in session.execute(select(Round.job, Round.votes)) if votes}
            for job in sorted(private):
                session.merge(Pause(job=job, because=UNCOUNTED))
    finally:
        store.close()


def _move(state: Path, url: str) -> None:
    """Copy the rows to a server and remove the file."""
    file = state / state_dir.DATABASE
    with closing(StoreReader(file)) as source, closing(Store(url)) as target:
        copy_all(source, target)
    for part in state.glob(f"{file.name}*"):  # including the journal
        part.unlink()
    state_dir.note_database(state, url)


PORTION: Final = 1000
"""Number of rows held in memory at a time."""


def copy_all(source: StoreReader, target: Store) -> None:
    """Copy a snapshot of all rows in one transaction; raise StoreError if the target is not empty."""
    tables = Base.metadata.sorted_tables  # referenced tables come first
    with source.engine.connect() as reading, target.database.writing() as writing:
        for table in tables:
            if writing.execute(select(table).limit(1)).first() is not None:
                raise StoreError(f"database {target.database} already contains a fleet: expected an empty one")
        for table in tables:
            rows = reading.execution_options(yield_per=PORTION).execute(select(table)).mappings()
            for portion in rows.partitions():
                writing.execute(insert(table), [dict(row) for row in portion])
        target.database.count_on(writing, tables)
