"""Files for the trainer go to the state folder unless there is room in memory."""

import shutil
from pathlib import Path

import pytest

from edge.daemon import _transient_files
from edge.daemon._transient_files import transient_folder

WORK = Path("work")


@pytest.fixture
def memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(_transient_files, "SHARED_MEMORY", tmp_path / "memory")
    monkeypatch.setattr(_transient_files, "usable_memory_bytes", lambda: 1 << 60)
    return tmp_path / "memory"


def test_a_missing_or_small_file_system_is_not_used(memory: Path) -> None:
    with transient_folder(WORK, 1) as folder:
        assert folder == WORK
    memory.mkdir()
    with transient_folder(WORK, shutil.disk_usage(memory).total) as folder:
        assert folder == WORK


def test_the_files_of_a_killed_agent_are_removed(memory: Path) -> None:
    left = memory / "bitfleet-killed.scratch"
    left.mkdir(parents=True)
    (left / "base.msgpack").touch()
    with transient_folder(WORK, 1) as folder:
        assert list(memory.iterdir()) == [folder]
