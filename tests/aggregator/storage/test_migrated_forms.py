"""Schema 19 converts what earlier releases stored in other forms. The databases are those that they wrote."""

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from fleets import postgres
from sqlalchemy import insert, select, text

from bitfleet.aggregator.scheduler.tasks import offer_of, terms_of
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.restoring import restore
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.store import JobSession, Store
from bitfleet.aggregator.storage.tables import MAIN, Audit, Base, Round, RoundCode, Task
from bitfleet.common.files.tar import tarfile

pytestmark = pytest.mark.scenario

ARCHIVES = Path(__file__).parents[2] / "golden/compatibility"
FIRST_DEFAULTS = {
    "learning_rate_schedule": "decay",
    "calibrate_every": 0,
    "epochs": 1,
    "batch": 32,
    "learning_rate": 0.1,
    "gather_s": 0.0,
    "downlink": "fp32",
    "recipe": "ef+sign",
    "medium": "cell",
    "gate_points": 0.0,
}
ADD_ENTRY = "INSERT INTO audit (at, who, role, action, object, detail, outcome) VALUES (?, ?, 'operator', ?, ?, ?, ?)"


def unpack(folder: Path, archive: str, member: str = f"fleet/{DATABASE}") -> Path:
    with tarfile.open(ARCHIVES / f"{archive}.tar.xz") as opened:
        with_journal = [entry for entry in opened if entry.name.removeprefix("./").startswith(member)]
        opened.extractall(folder, with_journal, filter="data")
    return folder / member


def execute(database: Path, statement: str, *values: object) -> list[Any]:
    with closing(sqlite3.connect(database)) as connection, connection:
        return connection.execute(statement, values).fetchall()


@contextmanager
def migrated(database: Path | str, job: str = MAIN) -> Iterator[JobSession]:
    with closing(Store(database)) as store, store.of(job).reading() as session:
        yield session


def schedules(session: JobSession) -> list[tuple[str, int, int, str]]:
    rows = session.scalars(select(Round).where(Round.kind == RoundCode.TUNE).order_by(Round.number))
    return [(terms.rung, terms.rounds_done, terms.rounds, terms.run) for terms in map(terms_of, rows)]


def all_rows(database: Path | str) -> dict[str, list[str]]:
    with closing(Store(database)) as store, store.engine.connect() as connection:
        return {
            name: sorted(map(repr, connection.execute(select(table)))) for name, table in Base.metadata.tables.items()
        }


def test_a_backup_without_defaults_gets_those_that_its_fleet_ran_with(tmp_path: Path) -> None:
    restore(unpack(tmp_path, "fafb807/stored", "backup.tar"), tmp_path / "restored", lambda *_: None)
    with migrated(tmp_path / "restored" / DATABASE) as session:
        assert entries.DEFAULTS.get(session) == FIRST_DEFAULTS
        assert not entries.UNCONVERTED.get(session)


def test_rounds_get_the_terms_of_their_offers(tmp_path: Path) -> None:
    database = unpack(tmp_path, "fafb807/stored", f"aggregator/{DATABASE}")
    with migrated(database) as session:
        offered = {task.round: offer_of(task).learning_rate for task in session.scalars(select(Task))}
        assert {row.number: terms_of(row).learning_rate for row in session.scalars(select(Round))} == offered
    assert len(offered) == 2
    assert all(offered.values())


def test_an_open_round_without_offers_gets_the_rate_before_it(tmp_path: Path) -> None:
    database = unpack(tmp_path, "fafb807/stored", f"aggregator/{DATABASE}")
    execute(database, "DELETE FROM tasks WHERE round = 2")
    execute(database, "UPDATE rounds SET state = 'STARVED' WHERE number = 2")
    with migrated(database) as session:
        first, second = (terms_of(session.get_one(Round, number)) for number in (1, 2))
    assert second.learning_rate == first.learning_rate > 0


def test_a_damaged_offer_does_not_stop_the_migration(tmp_path: Path) -> None:
    database = unpack(tmp_path, "fafb807/stored", f"aggregator/{DATABASE}")
    execute(database, "UPDATE tasks SET offer = x'c1' WHERE round = 1")
    with migrated(database) as session:
        assert terms_of(session.get_one(Round, 1)).learning_rate == 0
        assert terms_of(session.get_one(Round, 2)).learning_rate > 0


def test_rounds_of_fine_tuning_get_their_place_in_a_run(tmp_path: Path) -> None:
    with migrated(unpack(tmp_path, "b8b41eab/ladder")) as session:
        found = [schedule[1:] for schedule in schedules(session)]
    assert found == [(done, 4, "first") for done in range(4)] * 3


def test_a_run_below_four_bits_has_eight_rounds_even_without_its_base(tmp_path: Path) -> None:
    database = unpack(tmp_path, "b8b41eab/ladder")
    execute(database, "UPDATE rounds SET terms = json_set(terms, '$.rung', 'W1A4@96') WHERE number = 11")
    execute(database, "UPDATE models SET trained = 6 WHERE version = 11")
    execute(database, "DELETE FROM models WHERE version = 10")
    with migrated(database) as session:
        assert schedules(session)[3] == ("W1A4@96", 5, 8, "first")


def test_a_longer_run_is_a_second_one(tmp_path: Path) -> None:
    database = unpack(tmp_path, "95ba9fc4/runs")
    execute(database, "UPDATE rounds SET terms = json_set(terms, '$.length', 2) WHERE number BETWEEN 15 AND 18")
    with migrated(database) as session:
        assert [run for *_, run in schedules(session)[:8]] == ["first"] * 4 + ["second"] * 4


@pytest.mark.parametrize(
    ("origin", "credit"),
    [
        ("ab" * 32, {"pretrained": f"with the SHA-256 {'ab' * 32}"}),
        ("someone/network", {"pretrained": "someone/network"}),
        (
            "694f673df6520a3158624e8a89af086f59923ee4cd7436fe5bc3bc71d295ad81",
            {"pretrained": "timm/resnet18.tv_in1k", "pretrained_licence": "bsd-3-clause"},
        ),
    ],
)
def test_an_origin_gets_its_credit(tmp_path: Path, origin: str, credit: dict[str, str]) -> None:
    database = unpack(tmp_path, "bbac9d40/pretrained")
    execute(database, "UPDATE facts SET value = ? WHERE name = 'start:main'", origin.encode())
    with migrated(database) as session:
        assert entries.CREDIT.get(session) == credit
        assert entries.UNCONVERTED.get(session)


def test_a_pending_change_gets_its_audit_entry(tmp_path: Path) -> None:
    with migrated(unpack(tmp_path, "031208af/state")) as session:
        pending = entries.PENDING_CHANGE.get(session, entries.FLEET)
        entry = session.get_one(Audit, pending.audit_id)
        assert entry.action == pending.change["action"]
        assert set(pending.devices) <= set(entry.detail["devices"])


@pytest.mark.parametrize(
    ("stored", "converted"),
    [
        ({"plan": "Plan(shares=(0.2, 1.0), soak_s=600.0)"}, {"plan": {"shares": [0.2, 1.0], "soak_s": 600.0}}),
        ({"contents": "Contents(digest=b'\\x01')"}, {"contents": {"digest": "01"}}),
        ({"names": "('cat', 'dog')", "note": "[1]"}, {"names": ["cat", "dog"], "note": "[1]"}),
        ({"names": "('cat', 'do"}, {"names": "('cat', 'do"}),
        ({"names": "7"}, {"names": "7"}),
    ],
)
def test_details_of_the_audit_log_become_json(tmp_path: Path, stored: dict, converted: dict) -> None:
    database = unpack(tmp_path, "fafb807/stored", f"aggregator/{DATABASE}")
    execute(database, ADD_ENTRY, 1.0, "grace", "add_agent", "0.1", json.dumps(stored), "done")
    with migrated(database) as session:
        assert session.scalar(select(Audit.detail).where(Audit.who == "grace")) == converted


def with_forgotten_device(folder: Path) -> Path:
    """Return a database of schema 18, whose audit log has a forgotten device and two old forms."""
    database = unpack(folder, "031208af/state")
    ((device,),) = execute(database, "SELECT device FROM updates WHERE accepted AND round = 1 LIMIT 1")
    execute(database, ADD_ENTRY, 1e10, "grace", "forget", "", json.dumps({"devices": [device, "other"]}), "done")
    execute(database, ADD_ENTRY, 1e10, "grace", "add_agent", "0.1", '{"plan": "Plan(soak_s=1.0)"}', "done")
    execute(database, ADD_ENTRY, 1e10, "rollout", "stop_agent", "0.1", "{}", "1 of 6 devices failed")
    execute(database, "UPDATE rounds SET terms = json_remove(terms, '$.run', '$.rounds') WHERE kind = 'tune'")
    return database


def assert_converted(database: Path | str, newest: int) -> None:
    with migrated(database) as session:
        assert entries.FORGOTTEN_VERSIONS.get(session) == {newest: 1}
        assert entries.SUMS_DELETED_AT.get(session)
        assert entries.PENDING_CHANGE.get(session, entries.FLEET).audit_id
        assert [schedule[1:] for schedule in schedules(session)[3:5]] == [(3, 4, "first"), (0, 4, "second")]
        newest_entries = session.execute(select(Audit.outcome, Audit.detail).order_by(Audit.id.desc()).limit(2))
        assert newest_entries.all() == [
            ("done", {"reason": "1 of 6 devices failed"}),
            ("done", {"plan": {"soak_s": 1.0}}),
        ]


def test_the_migration_changes_nothing_if_it_is_repeated(tmp_path: Path) -> None:
    database = with_forgotten_device(tmp_path)
    ((newest,),) = execute(database, "SELECT max(version) FROM models")
    assert_converted(database, newest)
    once = all_rows(database)
    execute(database, "UPDATE alembic_version SET version_num = '18'")
    assert all_rows(database) == once


def test_a_leaf_withholds_what_it_has_forgotten_and_does_not_solve(tmp_path: Path) -> None:
    database = with_forgotten_device(tmp_path)
    execute(database, "UPDATE facts SET value = ? WHERE name = 'defaults:main'", b'{"architecture": "resnet18"}')
    with migrated(database) as session:
        assert entries.FORGOTTEN_VERSIONS.get(session)
        assert entries.SUMS_DELETED_AT.get(session) is None


@pytest.mark.processes
def test_a_database_on_a_server_is_converted_too(tmp_path: Path, server: postgres.Server) -> None:
    database = with_forgotten_device(tmp_path)
    ((newest,),) = execute(database, "SELECT max(version) FROM models")
    execute(database, "UPDATE alembic_version SET version_num = '19'")  # so that the rows are copied as they are
    url = server.new_database()
    with (
        closing(Store(database)) as source,
        closing(Store(url)) as target,
        source.engine.connect() as old,
        target.engine.begin() as new,
    ):
        for table in Base.metadata.sorted_tables:
            if rows := old.execute(select(table)).mappings().all():
                new.execute(insert(table), list(map(dict, rows)))
        new.execute(text("UPDATE alembic_version SET version_num = '18'"))
    assert_converted(url, newest)
