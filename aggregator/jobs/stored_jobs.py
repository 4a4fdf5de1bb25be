"""Read the jobs that already exist in a state folder when the aggregator starts."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from sqlalchemy import Connection, inspect, text
from sqlalchemy.exc import DatabaseError

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.storage import entries, state_dir
from bitfleet.aggregator.storage.blobs import BlobError, BlobReader
from bitfleet.aggregator.storage.database import StoreError
from bitfleet.aggregator.storage.store import open_database

# Plain SQL, because an older schema is upgraded only after the settings have been validated.
_NEWEST: Final = (
    "SELECT job, version, digest FROM models AS one"
    " WHERE version = (SELECT max(version) FROM models AS other WHERE other.job = one.job{main})"
)
_IS_MAIN: Final = " AND other.rung = '' AND other.released"
_STAFFED: Final = text("SELECT DISTINCT job FROM devices")
_APPROVAL: Final = text("SELECT 1 FROM audit WHERE action = 'approve' UNION ALL SELECT 1 FROM applicants LIMIT 1")
_FACT: Final = text("SELECT value FROM facts WHERE name = :name")


@dataclass(frozen=True)
class StoredJob:
    """A job that has a model.

    Attributes:
        version, digest: identify the newest model.
        defaults: the job's initial defaults (`jobs.defaults`); empty until an older schema is upgraded.
        last_settings: those of the last start, as text.
        groups: those of a job that an operator has added (`aggregator.api.control.added_jobs`); otherwise empty.
        move: the network that it is moving to, if any.
    """

    version: int
    digest: str
    blobs: BlobReader
    defaults: Mapping[str, Any] = field(default_factory=dict)
    last_settings: Mapping[str, str] = field(default_factory=dict)
    groups: tuple[str, ...] = ()
    move: entries.NextNetwork | None = None
    has_devices: bool = False

    @property
    def last_architecture(self) -> str:
        """That of the last start, for when the model cannot be read."""
        return self.last_settings.get("architecture", "")

    @property
    def last_precisions(self) -> tuple[str, ...]:
        return precisions_in(self.last_settings)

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
    with _connected(folder, database) as connection:
        return {} if connection is None else _read(connection, BlobReader(folder / state_dir.BLOBS))


def has_needed_approval(folder: Path, database: str = "") -> bool:
    """Whether any device has waited for an operator's approval. Raises like `stored_jobs`."""
    with _connected(folder, database) as connection:
        if connection is None or not {"audit", "applicants"} <= set(inspect(connection).get_table_names()):
            return False
        return connection.scalar(_APPROVAL) is not None


@contextmanager
def _connected(folder: Path, database: str) -> Iterator[Connection | None]:
    try:
        where = state_dir.database_of(folder, database)
        is_new = isinstance(where, Path) and not where.is_file()
    except OSError as error:
        raise state_dir.unusable(folder, error) from error
    if is_new:
        yield None
        return
    try:
        opened = open_database(where, writes=False)
    except DatabaseError as error:
        raise StoreError(f"database: {error.orig}") from error
    try:
        with opened.engine.connect() as connection:
            yield connection
    except DatabaseError as error:
        raise StoreError(f"database {opened}: {error.orig}{opened.advice}") from error
    finally:
        opened.close()


def _read(connection: Connection, blobs: BlobReader) -> dict[str, StoredJob]:
    if not inspect(connection).has_table("models"):
        return {}
    has_rungs = any(column["name"] == "rung" for column in inspect(connection).get_columns("models"))
    has_jobs = any(column["name"] == "job" for column in inspect(connection).get_columns("devices"))
    staffed = set(connection.scalars(_STAFFED)) if has_jobs else set()
    return {
        job: StoredJob(
            version,
            digest,
            blobs,
            _fact(connection, entries.DEFAULTS, job),
            _fact(connection, entries.LAST_SETTINGS, job),
            tuple(_fact(connection, entries.ADDED_GROUPS, job)),
            _fact(connection, entries.NEXT_NETWORK, job) or None,
            job in staffed,
        )
        for job, version, digest in connection.execute(text(_NEWEST.format(main=_IS_MAIN if has_rungs else "")))
    }


def precisions_in(last_settings: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(re.findall(r"[\w@]+", last_settings.get("precisions", "")))


def _fact(connection: Connection, entry: entries.Entry[Any], job: str) -> Any:
    noted = connection.execute(_FACT, {"name": entry.prefix + job}).scalar()
    return {} if noted is None else entry.decode(noted.decode())
