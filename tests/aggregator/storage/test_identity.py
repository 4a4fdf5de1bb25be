"""A state folder and a database only work together if they belong to one fleet. A rejected pair stays unchanged."""

import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from fleets import postgres
from support.fleets.fleet import JOB, Fleet, Opener
from support.inputs.schema_4 import released_database

from bitfleet.aggregator.config import Config
from bitfleet.aggregator.server.assembly import assemble_fleet
from bitfleet.aggregator.storage.backup import back_up
from bitfleet.aggregator.storage.restoring import restore
from bitfleet.aggregator.storage.state_dir import (
    BLOBS,
    DATABASE,
    FLEET_ID,
    REPAIR_ANYWAY,
    SERVER_KEY,
    StateDirError,
    server_key,
)
from bitfleet.aggregator.storage.store import Store

ENDLESS = replace(JOB, rounds=0)


def stopped_fleet(open_fleet: Opener, devices: str, rounds: int = 1, **surroundings: str) -> Path:
    """Return the folder of a fleet. All begin with the same model, and their devices' names make them differ."""
    fleet = open_fleet(ENDLESS, **surroundings)
    fleet.connected(*devices)
    for _ in range(rounds):
        fleet.complete()
    fleet.context.store.close()
    server_key(fleet.folder)
    return fleet.folder


def start(folder: Path, database: str = "") -> None:
    assemble_fleet(Config(ENDLESS, state_dir=folder, database=database)).store.close()


def files_in(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def assert_rejected(folder: Path, reason: str, database: str = "") -> None:
    before = files_in(folder)
    with pytest.raises(StateDirError, match=reason):
        start(folder, database)
    assert files_in(folder) == before


def remove_stored_id(folder: Path) -> None:
    with closing(sqlite3.connect(folder / DATABASE)) as database, database:
        database.execute("DELETE FROM facts WHERE name = ?", [FLEET_ID])


def remove_ids(folder: Path) -> None:
    """Leave the fleet as an earlier release would."""
    (folder / FLEET_ID).unlink()
    remove_stored_id(folder)


def ids_of(folder: Path) -> set[str]:
    with closing(sqlite3.connect(folder / DATABASE)) as database:
        (stored,) = database.execute("SELECT value FROM facts WHERE name = ?", [FLEET_ID]).fetchone()
    return {stored.decode(), (folder / FLEET_ID).read_text().strip()}


@pytest.mark.smoke
@pytest.mark.parametrize("rounds", [0, 1])
def test_the_database_of_another_fleet_is_rejected(open_fleet: Opener, rounds: int) -> None:
    own, other = stopped_fleet(open_fleet, "a", rounds), stopped_fleet(open_fleet, "b", rounds)
    shutil.copy(other / DATABASE, own)
    assert_rejected(own, r"different fleet ids.* Give --state and --database of the same fleet")


@pytest.mark.scenario
@pytest.mark.parametrize(("rounds", "reason"), [(1, "lacks most of the database's files"), (0, "does not know")])
def test_without_ids_the_files_show_that_a_database_is_foreign(open_fleet: Opener, rounds: int, reason: str) -> None:
    own, other = stopped_fleet(open_fleet, "a", 2), stopped_fleet(open_fleet, "bc", rounds)
    remove_ids(other)
    shutil.copy(other / DATABASE, own)
    assert_rejected(own, reason)
    (own / FLEET_ID).unlink()
    assert_rejected(own, reason)


@pytest.mark.parametrize("rounds", [0, 1])
def test_a_matching_pair_gets_the_ids_that_it_lacks(open_fleet: Opener, rounds: int) -> None:
    folder = stopped_fleet(open_fleet, "a", rounds)
    remove_ids(folder)
    start(folder)
    (given,) = ids_of(folder)
    remove_stored_id(folder)  # as after a kill between the two writes
    start(folder)
    (folder / FLEET_ID).unlink()
    start(folder)
    assert ids_of(folder) == {given}


def test_the_owner_can_confirm_a_pair_that_has_lost_its_files(open_fleet: Opener) -> None:
    folder = stopped_fleet(open_fleet, "a")
    remove_ids(folder)
    shutil.rmtree(folder / BLOBS)
    assert_rejected(folder, f"create the file .*{REPAIR_ANYWAY}")
    (folder / REPAIR_ANYWAY).touch()
    start(folder)
    assert len(ids_of(folder)) == 1


def test_a_foreign_database_is_not_migrated(tmp_path: Path) -> None:
    database = released_database(tmp_path)
    with closing(sqlite3.connect(database)) as connection:
        connection.execute("PRAGMA journal_mode=WAL")  # as in every release
    assert_rejected(database.parent, "the folder has no stored files")


def test_a_lost_database_is_not_replaced_by_an_empty_one(open_fleet: Opener) -> None:
    folder = stopped_fleet(open_fleet, "a", rounds=0)
    (folder / DATABASE).unlink()
    assert_rejected(folder, "name that fleet's database")


def test_the_key_can_be_replaced(open_fleet: Opener) -> None:
    folder = stopped_fleet(open_fleet, "a", rounds=0)
    before = ids_of(folder)
    (folder / SERVER_KEY).write_bytes(bytes(32))
    start(folder)
    assert ids_of(folder) == before


def test_a_restored_fleet_starts_but_does_not_fit_the_original(open_fleet: Opener, tmp_path: Path) -> None:
    folder, restored = stopped_fleet(open_fleet, "a"), tmp_path / "restored"
    back_up(folder, tmp_path / "fleet.tar", lambda *_: None)
    restore(tmp_path / "fleet.tar", restored, lambda *_: None)
    start(restored)
    shutil.copy(restored / DATABASE, folder)
    assert_rejected(folder, "different fleet ids")


@pytest.mark.processes
def test_a_wrong_url_or_folder_changes_nothing(open_fleet: Opener, server: postgres.Server, tmp_path: Path) -> None:
    own_url, other_url, empty_url = (server.new_database() for _ in range(3))
    own = stopped_fleet(open_fleet, "a", database=own_url)
    stopped_fleet(open_fleet, "b", database=other_url)
    assert_rejected(tmp_path / "empty", "the folder has no stored files", own_url)
    assert_rejected(own, "different fleet ids", other_url)
    assert_rejected(own, "name that fleet's database", empty_url)
    connections = list[object]()
    Store(empty_url, before_writing=lambda _, connection: connections.append(connection)).close()
    assert connections == [None], "it still has no tables"
    with closing(Fleet(own, ENDLESS).context.store) as store:
        assert store.count_start() == 3, "the folder remembers its own database, and rejected starts did not count"
