"""A state folder remembers its version, and an older aggregator leaves a migrated one alone."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from bitfleet.aggregator.config import load
from bitfleet.aggregator.storage.state_dir import DATABASE, StateDirError, note_version
from bitfleet.aggregator.storage.store import Store


def test_the_last_version_is_remembered(tmp_path: Path):
    assert [note_version(tmp_path, version) for version in ("0.2.0", "0.3.0", "0.2.0")] == ["", "0.2.0", "0.3.0"]


@pytest.mark.parametrize("is_in_journal", [False, True])
def test_a_newer_state_is_rejected_untouched(tmp_path: Path, is_in_journal: bool):
    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in tmp_path.iterdir() if not path.name.endswith("-shm")}

    Store(tmp_path / DATABASE).close()
    note_version(tmp_path, "7.0.0")
    with closing(sqlite3.connect(tmp_path / DATABASE)) as database:
        database.executescript(
            "UPDATE alembic_version SET version_num = '70'; ALTER TABLE models RENAME digest TO hash"
        )
        if not is_in_journal:
            database.close()
        before = files()
        with pytest.raises(StateDirError, match=r"newer bitfleet \(7.0.0, schema 70\).*: run the newer one again, or"):
            load(environment={"BITFLEET_STATE": str(tmp_path)})
        assert files() == before
