"""One setting and one rule of expiry govern the whole cache."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from bitfleet.common.files import cache
from bitfleet.common.files.cache import DAY_S, VARIABLE, delete_expired
from bitfleet.datasets.load import open_source

ROOT = Path(__file__).parents[3]
KEY = "0123456789abcdef" * 4
OURS = (
    f"networks/{KEY}",
    f"learned/{KEY}",
    "ladders/resnet18/W4A4@96.onnx",
    "unpacked-pictures/0123456789ab/1-2/set.zip/cat/1.jpg",
    "flash-packages/agent-0.2.0/bitfleet-edge.deb",
)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setenv(VARIABLE, str(tmp_path / "cache"))
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    return tmp_path / "cache"


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    create(tmp_path / "set", "cat/1.jpg", "fox/1.jpg")
    return Path(shutil.make_archive(str(tmp_path / "set"), "zip", tmp_path / "set"))


def create(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()


def age(folder: Path, days: float) -> None:
    for path in folder.rglob("*"):
        os.utime(path, (time.time() - days * DAY_S,) * 2)


def files(folder: Path, pattern: str = "*") -> set[str]:
    return {path.relative_to(folder).as_posix() for path in folder.rglob(pattern) if path.is_file()}


def reader(source: Path) -> subprocess.Popen[bytes]:
    """Start a program that has opened pictures, and ends with its input."""
    code = """
import pathlib, sys
from bitfleet.datasets.load import open_source
open_source(pathlib.Path(sys.argv[1]))
print(flush=True)
sys.stdin.read()
"""
    started = subprocess.Popen(
        [sys.executable, "-c", code, source], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert started.stdout.readline()
    return started


def test_every_area_expires_after_a_week_and_other_files_stay(folder: Path) -> None:
    foreign = {"notes.txt", "networks/home.toml", "learned/french/words.txt", "ladders/photos/1.jpg"}
    create(folder, *OURS, *foreign)
    age(folder, 6.9)
    delete_expired()
    assert files(folder) == {*OURS, *foreign}
    age(folder, 7.1)
    delete_expired()
    assert files(folder) == foreign


@pytest.mark.processes
def test_a_program_that_reads_only_a_folder_deletes_an_old_copy_when_it_ends(folder: Path, archive: Path) -> None:
    create(folder, *OURS)
    age(folder, 8)
    with reader(archive.with_suffix("")):
        assert files(folder) == set(OURS)
    assert files(folder) == set()


def test_a_program_that_runs_for_days_deletes_them_too(folder: Path, archive: Path, monkeypatch) -> None:
    create(folder, *OURS)
    age(folder, 8)
    monkeypatch.setattr(cache._Use, "expired_at_s", time.time() - 1.1 * DAY_S)
    open_source(archive.with_suffix(""))
    assert files(folder) == set()


@pytest.mark.processes
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_copy_stays_for_as_long_as_a_program_runs(folder: Path, archive: Path, is_killed: bool) -> None:
    with reader(archive) as agent:
        age(folder, 30)
        delete_expired()
        assert len(files(folder, "*.jpg")) == 2
        if is_killed:
            agent.kill()
    delete_expired()
    assert len(files(folder, "*.jpg")) == (0 if is_killed else 2)


def test_each_use_starts_the_week_again_and_a_deleted_copy_is_unpacked_again(folder: Path, archive: Path) -> None:
    unpacked = open_source(archive).source
    (unpacked / "mark").touch()
    age(folder, 30)
    open_source(archive)
    assert time.time() - unpacked.parent.parent.stat().st_mtime < DAY_S
    assert (unpacked / "mark").exists()
    shutil.rmtree(folder)
    open_source(archive)
    age(folder, 30)
    delete_expired()
    assert len(files(folder, "*.jpg")) == 2


def test_the_setting_wins_over_a_services_state_folder(folder: Path, archive: Path, monkeypatch) -> None:
    monkeypatch.setenv("STATE_DIRECTORY", str(folder.with_name("state")))
    monkeypatch.setenv("HOME", "/dev/null/no-home")
    assert open_source(archive).source.is_relative_to(folder)


@pytest.mark.processes
@pytest.mark.parametrize("setting", ["off", "/dev/null/read-only"])
def test_without_a_cache_programs_share_a_copy_that_goes_with_the_last(archive: Path, setting, monkeypatch) -> None:
    monkeypatch.setenv(VARIABLE, setting)
    temporary = archive.with_name("tmp")
    with reader(archive):
        with reader(archive):
            pass
        assert len(files(temporary, "*.jpg")) == 2
    assert files(temporary) == set()
