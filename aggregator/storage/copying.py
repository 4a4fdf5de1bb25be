"""Copy a fleet's rows between SQLite and PostgreSQL."""

from contextlib import closing
from pathlib import Path
from typing import Final

from sqlalchemy import insert, select

from bitfleet.aggregator.storage.database import StoreError
from bitfleet.aggregator.storage.store import Store, StoreReader
from bitfleet.aggregator.storage.tables import Base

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


def copy_to_file(url: str, file: Path) -> None:
    with closing(StoreReader(url)) as source, closing(Store(file)) as target:
        copy_all(source, target)
