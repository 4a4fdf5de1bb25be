"""The database keeps committed data, and reports damage."""

from pathlib import Path

import pytest
from support.contracts.store_contract import StoreContract, filled

from bitfleet.aggregator.storage.database import StoreError
from bitfleet.aggregator.storage.store import Store, StoreReader


class TestSqlite(StoreContract):
    """A file in a folder."""

    @pytest.fixture
    def where(self, tmp_path: Path) -> Path:
        return tmp_path / "fleet.db"


def test_every_connection_writes_ahead_and_syncs(tmp_path: Path) -> None:
    store = Store(tmp_path / "fleet.db")
    with store.engine.connect() as connection:
        pragmas = [connection.exec_driver_sql(f"PRAGMA {name}").scalar() for name in ("journal_mode", "synchronous")]
    assert pragmas == ["wal", 2]
    store.close()


@pytest.mark.parametrize("name", ["a?b", "a%20b", "a#b", "a\nb", pytest.param("a\udcffb", marks=pytest.mark.linux)])
def test_a_database_works_in_a_folder_with_any_name(tmp_path: Path, name: str) -> None:
    folder = tmp_path / name
    folder.mkdir()
    Store(folder / "fleet.db").close()
    assert (folder / "fleet.db").exists()
    StoreReader(folder / "fleet.db").close()


@pytest.mark.parametrize("content", [b"not a database at all" * 100, b"SQLite format 3\x00" + bytes(200)])
def test_a_file_that_is_not_a_database_is_reported(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "fleet.db"
    path.write_bytes(content)
    with pytest.raises(StoreError, match=str(path)):
        Store(path)


@pytest.mark.parametrize("offset", [4096, 8192, 12288, 20480])
def test_a_damaged_page_is_noticed_at_start(tmp_path: Path, offset: int) -> None:
    path = tmp_path / "fleet.db"
    filled(path)
    data = bytearray(path.read_bytes())
    data[offset : offset + 512] = b"\xff" * 512
    path.write_bytes(data)
    with pytest.raises(StoreError, match="backup"):
        Store(path)


def test_a_truncated_file_is_noticed_at_start(tmp_path: Path) -> None:
    path = tmp_path / "fleet.db"
    filled(path)
    path.write_bytes(path.read_bytes()[:9000])
    with pytest.raises(StoreError, match="backup"):
        Store(path)


def test_a_folder_that_does_not_exist_is_reported(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match="absent"):
        Store(tmp_path / "absent" / "fleet.db")
