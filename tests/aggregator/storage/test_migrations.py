"""Databases with earlier schemas are either migrated completely, or left unchanged."""

import json
import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import func, select
from support.commands.edge_command import ROOT
from support.fleets.fleet import Fleet
from support.inputs.schema_4 import DEVICES, released_database

from bitfleet.aggregator.storage import migrations
from bitfleet.aggregator.storage.database import StoreError
from bitfleet.aggregator.storage.history import FLEET
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import (
    MAIN,
    SCHEMA,
    Base,
    Device,
    History,
    HistoryDay,
    Model,
    Round,
    RoundState,
    Update,
)


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """A database as the first release wrote it."""
    return released_database(tmp_path)


@pytest.mark.scenario
def test_migrations_make_the_tables_that_the_store_describes(old: Path, tmp_path: Path) -> None:
    for path in (old, tmp_path / "new.db"):
        store = Store(path)
        with store.engine.connect() as connection:
            context = MigrationContext.configure(connection, opts={"compare_type": True})
            assert compare_metadata(context, Base.metadata) == [], path
        store.close()


def test_all_data_of_an_older_database_is_kept(old: Path) -> None:
    store = Store(old)
    with store.of(MAIN).reading() as session:
        assert session.scalars(select(Device.id).order_by(Device.id)).all() == DEVICES
        assert session.get_one(Device, "pi-1").display_name == ""
        assert [session.get_one(Round, number).state for number in (1, 2)] == [RoundState.ANNOUNCED] * 2
        assert session.get_one(Model, 1).precisions == ["W4A8", "W8A8"]
        assert session.scalars(select(Update.accepted)).all() == [True] * 4
        assert {update.seeds for update in session.scalars(select(Update))} == {b""}
        assert session.scalar(select(func.sum(History.updates)).where(History.device == FLEET)) == 4
        assert session.scalar(select(func.sum(HistoryDay.updates)).where(HistoryDay.device.in_(DEVICES))) == 4
    store.close()


@pytest.mark.parametrize(("joules", "text"), [(12.5, "12.5 J a day"), (0.0, "0 J a day"), (1e12, "mains")])
def test_a_budget_in_joules_becomes_the_text_that_is_offered(old: Path, joules: float, text: str) -> None:
    with closing(sqlite3.connect(old)) as connection, connection:
        connection.execute("UPDATE devices SET budget_j_per_day = CASE id WHEN 'pi-1' THEN ? END", [joules])
    with closing(Store(old)) as store, store.reading() as session:
        rows = session.scalars(select(Device).order_by(Device.id))
        assert [(row.budget, row.budget_j_per_day) for row in rows] == [(text, joules), ("", None)]


def test_indexed_columns_are_filled_from_what_devices_have_reported(old: Path) -> None:
    birth = '{"samples": 5000000000, "source": "ab12", "lacks_energy": true}'
    with closing(sqlite3.connect(old)) as connection, connection:
        connection.execute("UPDATE devices SET birth = CASE id WHEN 'pi-1' THEN ? ELSE '{}' END", [birth])
    with closing(Store(old)) as store, store.reading() as session:
        rows = session.execute(select(Device.samples, Device.source, Device.lacks_energy).order_by(Device.id))
        assert rows.all() == [(5_000_000_000, "ab12", True), (0, "", False)]


@pytest.mark.parametrize(
    ("birth", "flags"),
    [
        ({"budget_j_per_day": 50.0, "codecs": ["rungs"]}, (True, False, True)),
        ({"budget_j_per_day": 1e12, "codecs": ["keeps-budget", "no-rungs"]}, (False, True, False)),
        ({}, (False, False, False)),
    ],
)
def test_budgets_are_indexed_alike_by_the_migration_and_by_a_birth(old: Path, birth: dict, flags: tuple) -> None:
    with closing(sqlite3.connect(old)) as connection, connection:
        connection.execute("UPDATE devices SET birth = ?", [json.dumps(birth)])
    with closing(Store(old)) as store, store.reading() as session:
        for row in (session.get_one(Device, "pi-1"), Device(birth=birth)):
            assert (row.has_own_budget, row.keeps_budget, row.knows_rungs) == flags


def test_the_old_database_is_kept_unchanged_beside_the_new_one(old: Path) -> None:
    before = old.read_bytes()
    Store(old).close()
    kept = old.with_name("bitfleet.db.schema-4")
    with closing(sqlite3.connect(kept)) as connection:
        assert connection.execute("SELECT version_num FROM alembic_version").fetchone() == ("4",)
        assert connection.execute("SELECT count(*) FROM updates").fetchone() == (4,)
    assert len(before) <= kept.stat().st_size
    assert not old.with_name("bitfleet.db.upgrading").exists()
    Store(old).close()


@pytest.mark.processes
def test_a_migration_that_is_killed_loses_nothing(old: Path) -> None:
    script = (
        "import os, signal, sys\nfrom pathlib import Path\nfrom bitfleet.aggregator.storage import migrations\n"
        "os.link = lambda *_: os.kill(os.getpid(), signal.SIGKILL)\n"
        "migrations.replace_by_upgraded(Path(sys.argv[1]), '4')\n"
    )
    done = subprocess.run([sys.executable, "-c", script, str(old)], cwd=ROOT, check=False)
    assert done.returncode == -signal.SIGKILL
    assert old.with_name("bitfleet.db.upgrading").exists(), "it died with its work done and not yet in place"
    store = Store(old)
    with store.reading() as session:
        assert len(session.scalars(select(Update)).all()) == 4
    store.close()


def test_a_disk_error_leaves_the_database_unchanged(old: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "link", refuse)
    with pytest.raises(OSError, match="No space left"):
        migrations.replace_by_upgraded(old, "4")
    monkeypatch.undo()
    with closing(sqlite3.connect(old)) as connection:
        assert connection.execute("SELECT version_num FROM alembic_version").fetchone() == ("4",)


def test_without_hard_links_the_old_database_is_copied(old: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    with closing(sqlite3.connect(migrations.replace_by_upgraded(old, "4"))) as connection:
        assert connection.execute("SELECT version_num FROM alembic_version").fetchone() == ("4",)


def test_a_database_from_before_the_first_release_is_rejected_and_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "old.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE devices (id)")
    with pytest.raises(StoreError, match=f"has schema 2 or older: this version reads {SCHEMA}"):
        Store(path)
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("SELECT name FROM sqlite_master").fetchall() == [("devices",)]


def test_a_schema_from_the_future_is_rejected(fleet: Fleet) -> None:
    path = fleet.folder / DATABASE
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("UPDATE alembic_version SET version_num = '99'")
        connection.commit()
    with pytest.raises(StoreError, match=f"schema 99: this version reads {SCHEMA} and can upgrade from 4"):
        Store(path)
