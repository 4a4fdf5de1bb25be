"""Read the jobs that already exist in a state folder when the aggregator starts."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from sqlalchemy import Connection, inspect, text
from sqlalchemy.exc import DatabaseError

from aggregator.merge.global_model import GlobalModel
from aggregator.storage import entries, state_dir
from aggregator.storage.blobs import BlobError, BlobReader
from aggregator.storage.databases import StoreError, open_database

# Plain SQL, because an older schema is upgraded only after the settings have been validated.
_NEWEST: Final = (
    "SELECT job, version, digest FROM models AS one"
    " WHERE version = (SELECT max(version) FROM models AS other WHERE other.job = one.job{main})"
)
_IS_MAIN: Final = " AND other.rung = '' AND other.released"
_FACT: Final = text("SELECT value FROM facts WHERE name = :name")


@dataclass(frozen=True)
class StoredJob:
    """A job that has a model.

    Attributes:
        version, digest: identify the newest model.
        defaults: the job's initial defaults (`settings.defaults`); empty for jobs that predate them.
        last_architecture: that of the last start, for when the model cannot be read.
        groups: those of a job that an operator has added (`aggregator.api.added_jobs`); otherwise empty.
        last_precisions: those of the last start.
        move: the network that it is moving to, if any.
    """

    version: int
    digest: str
    blobs: BlobReader
    defaults: Mapping[str, Any] = field(default_factory=dict)
    last_architecture: str = ""
    groups: tuple[str, ...] = ()
    last_precisions: tuple[str, ...] = ()
    move: entries.NextNetwork | None = None

    @property
    def architecture(self) -> str:
        """The network that the job trains, or is moving to.

        Raises:
            BlobError, ModelError: the model is missing or damaged, and no start has noted it.
        """
        if self.move is not None:
            return self.move.architecture
        try:
            return GlobalModel.from_bytes(self.blobs.get(self.digest)).architecture
        except BlobError:
            if self.last_architecture:
                return self.last_architecture
            raise


def stored_jobs(folder: Path, database: str = "") -> dict[str, StoredJob]:
    """Read the jobs in a state folder, by name, without modifying it. A new folder has none.

    Raises:
        StateDirError: the directory cannot be read, or uses a different database from the given one.
        StoreError: the database cannot be read.
    """
    try:
        where = state_dir.database_of(folder, database)
        if isinstance(where, Path) and not where.is_file():
            return {}
    except OSError as error:
        raise state_dir.unusable(folder, error) from error
    try:
        opened = open_database(where, writes=False)
    except DatabaseError as error:
        raise StoreError(f"database: {error.orig}") from error
    try:
        with opened.engine.connect() as connection:
            return _read(connection, BlobReader(folder / state_dir.BLOBS))
    except DatabaseError as error:
        raise StoreError(f"database {opened}: {error.orig}{opened.advice}") from error
    finally:
        opened.close()


def _read(connection: Connection, blobs: BlobReader) -> dict[str, StoredJob]:
    if not inspect(connection).has_table("models"):
        return {}
    has_rungs = any(column["name"] == "rung" for column in inspect(connection).get_columns("models"))
    return {
        job: StoredJob(
            version,
            digest,
            blobs,
            _fact(connection, entries.DEFAULTS, job),
            _fact(connection, entries.LAST_SETTINGS, job).get("architecture", ""),
            tuple(_fact(connection, entries.ADDED_GROUPS, job)),
            precisions_in(_fact(connection, entries.LAST_SETTINGS, job)),
            _fact(connection, entries.NEXT_NETWORK, job) or None,
        )
        for job, version, digest in connection.execute(text(_NEWEST.format(main=_IS_MAIN if has_rungs else "")))
    }


def precisions_in(last_settings: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(re.findall(r"[\w@]+", last_settings.get("precisions", "")))


def _fact(connection: Connection, entry: entries.Entry[Any], job: str) -> Any:
    noted = connection.execute(_FACT, {"name": entry.prefix + job}).scalar()
    return {} if noted is None else entry.decode(noted.decode())
