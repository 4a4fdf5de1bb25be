"""Restore a backup into an empty folder. `backup` describes the archive."""

import json
import shutil
import time
import zlib
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator.storage import state_dir
from bitfleet.aggregator.storage.backup import FORMAT, INDEX, BackupError, OnDamage, count_damaged, reject_broken_link
from bitfleet.aggregator.storage.blobs import BlobReader
from bitfleet.aggregator.storage.copying import copy_all
from bitfleet.aggregator.storage.identity import assign_id
from bitfleet.aggregator.storage.store import Store, StoreReader
from bitfleet.aggregator.storage.tables import BOOT, KeyValue, Pause, Round
from bitfleet.common.files.tar import tarfile
from bitfleet.common.files.writing import sync_path
from bitfleet.common.os_errors import REMEDIES
from bitfleet.common.progress import Progress

UNCOUNTED: Final = (
    "the fleet was restored from a backup, which lacks the private rounds since then: add their number to earlier in"
    " the job's private, restart, and resume"
)


def restore(
    source: Path, state: Path, progress: Progress, database: str = "", on_damage: OnDamage = lambda _: None
) -> int:
    """Restore a backup, and return the number of files.

    Args:
        source: the backup file.
        state: the new state folder, which must be empty or not exist.
        progress: counts the bytes of the archive.
        database: the URL of an empty PostgreSQL database. By default, rows stay in a SQLite file in the folder.
        on_damage: hears of files that were damaged before the backup was made.

    Raises:
        BackupError: the archive is invalid, damaged or incomplete, or the folder is not empty.
        StoreError: this version cannot read the backup's database, or the target database is not empty.
        OSError: the folder cannot be written; nothing is left behind.
    """
    reject_broken_link(state)
    if state.exists() and any(state.iterdir()):
        raise BackupError(f"state folder {state} is not empty: move it, or restore into another folder")
    state = state.resolve()  # a link stays, and the files go to its disk
    fresh = state.with_name(f".{state.name}.restoring")
    shutil.rmtree(fresh, ignore_errors=True)
    fresh.mkdir(mode=0o700, parents=True)
    try:
        files = _unpack(source, fresh, progress)
        _prepare_restored(fresh / state_dir.DATABASE)
        count_damaged(fresh / state_dir.DATABASE, BlobReader(fresh / state_dir.BLOBS), on_damage)
        if database:
            _move(fresh, database)
        if state.exists():
            state.rmdir()
        fresh.rename(state)
    except BaseException:
        shutil.rmtree(fresh, ignore_errors=True)
        raise
    sync_path(state.parent)
    return files


def _unpack(source: Path, folder: Path, progress: Progress) -> int:
    found: dict[str, str] = {}
    try:
        size_bytes = source.stat().st_size
        with source.open("rb") as file, tarfile.open(fileobj=file) as archive:
            for member in archive:
                progress(file.tell(), size_bytes)
                archive.extract(member, folder, filter="data")
                found[member.name] = sha256((folder / member.name).read_bytes()).hexdigest()
    except (tarfile.TarError, EOFError, OSError, zlib.error) as error:
        if isinstance(error, OSError) and error.errno and (error.filename is None or error.errno in REMEDIES):
            error.filename = error.filename or str(folder.parent)
            raise
        raise BackupError(f"backup {source}: incomplete or invalid archive: {error}") from error
    progress(size_bytes, size_bytes)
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
