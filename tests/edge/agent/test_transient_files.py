"""Files for the trainer go to the state folder unless there is room in memory."""

import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from bitfleet.edge.agent import memory_plan
from bitfleet.edge.agent.memory_plan import transient_folder

WORK = Path("work")
HOLDER = """
import sys
from pathlib import Path
from bitfleet.edge.storage.temporary import temporary_folder
with temporary_folder(Path(sys.argv[1])) as folder:
    (folder / "base.msgpack").write_bytes(bytes(500))
    print(flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(memory_plan, "SHARED_MEMORY", tmp_path / "memory")
    monkeypatch.setattr(memory_plan, "usable_memory_bytes", lambda: 1 << 60)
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


@pytest.mark.processes
def test_the_space_is_judged_without_a_killed_agents_files(memory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def usage(folder: Path) -> SimpleNamespace:
        return SimpleNamespace(free=2300 - sum(file.stat().st_size for file in folder.glob("*/*")))

    memory.mkdir()
    monkeypatch.setattr(shutil, "disk_usage", usage)  # only root can mount a file system this small
    command = [sys.executable, "-c", HOLDER, str(memory)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout.readline()
        with transient_folder(WORK, 1000) as folder:
            assert folder == WORK
        other.kill()
    with transient_folder(WORK, 1000) as folder:
        assert list(memory.iterdir()) == [folder]
