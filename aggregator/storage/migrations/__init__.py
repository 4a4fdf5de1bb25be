"""Migrate a database to the schema in `storage.tables`. Each step is a file in `versions`.

Alembic (MIT licence) runs the steps and records the schema number in `alembic_version`. On SQLite the steps are not
atomic, so we migrate a copy and rename it over the database, keeping the old file next to it. If the process is killed,
either the old or the new database is intact.
"""

import errno
import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

from alembic.config import Config
from alembic.runtime.environment import EnvironmentContext
from alembic.script import ScriptDirectory
from sqlalchemy import URL, Connection, create_engine

from bitfleet.common.files.writing import sync_path


def upgrade(connection: Connection, have: str) -> None:
    """Migrate the tables from schema `have` to the newest."""
    script = ScriptDirectory(str(Path(__file__).parent))
    context = EnvironmentContext(Config(), script)
    context.configure(
        connection=connection,
        fn=lambda revision, _: script._upgrade_revs("head", revision or have),  # noqa: SLF001 (as alembic.command does)
        render_as_batch=True,
    )
    with context.begin_transaction():
        context.run_migrations()


def replace_by_upgraded(database: Path, have: str) -> Path:
    """Migrate a SQLite file that no process has open; return where the old file is now.

    Raises:
        OSError: the disk is full or failing; the database is unchanged.
    """
    kept, fresh = (database.with_name(f"{database.name}.{what}") for what in (f"schema-{have}", "upgrading"))
    fresh.unlink(missing_ok=True)
    with closing(sqlite3.connect(database)) as old, closing(sqlite3.connect(fresh)) as new:
        old.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # a leftover journal would be replayed into the new file
        old.backup(new)
    engine = create_engine(URL.create("sqlite", database=str(fresh)))
    with engine.connect() as connection:
        upgrade(connection, have)
        connection.commit()
    engine.dispose()
    kept.unlink(missing_ok=True)
    try:
        os.link(database, kept)
    except OSError as error:  # exFAT and some network shares have no hard links
        if error.errno == errno.ENOSPC:
            raise
        shutil.copyfile(database, kept)
    fresh.replace(database)
    sync_path(database.parent)
    return kept
