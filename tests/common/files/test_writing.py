"""Our own files are replaced whole, whatever else happens meanwhile."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from bitfleet.common.files import writing
from bitfleet.common.files.writing import ANYONE, partial_file, replacing, write_atomic

FULL_DISK = """
import resource, signal, sys
from pathlib import Path
from bitfleet.common.files.writing import write_atomic
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096))
try:
    write_atomic(Path(sys.argv[1]), bytes(100_000))
except OSError as error:
    print(error.strerror)
"""


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.processes
def test_a_full_disk_changes_nothing(tmp_path):
    (tmp_path / "a").write_bytes(b"old")
    ran = subprocess.run([sys.executable, "-c", FULL_DISK, tmp_path / "a"], capture_output=True, text=True, check=True)
    assert ran.stdout.strip() == "File too large"
    assert contents(tmp_path) == {"a": b"old"}


def test_writers_of_one_file_take_turns(tmp_path):
    versions = [bytes([number]) * 200_000 for number in range(4)]

    def write_and_read(data):
        write_atomic(tmp_path / "a", data[:100], data[100:])
        return (tmp_path / "a").read_bytes()

    with ThreadPoolExecutor(len(versions)) as pool:
        assert set(pool.map(write_and_read, versions * 10)) <= set(versions)
    assert list(contents(tmp_path)) == ["a"]


def test_a_secret_does_not_go_into_the_file_that_a_killed_writer_left(tmp_path):
    left = partial_file(tmp_path / "key")
    left.write_bytes(b"half")
    left.chmod(0o644)
    with left.open("rb") as watching:
        write_atomic(tmp_path / "key", b"secret")
        assert watching.read() == b"half"
    assert contents(tmp_path) == {"key": b"secret"}
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600


def test_a_writer_that_never_finishes_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(writing, "_WAIT_S", 0.03)
    with replacing(tmp_path / "a", ANYONE), pytest.raises(OSError, match="another process is writing"):
        write_atomic(tmp_path / "a", b"new")
