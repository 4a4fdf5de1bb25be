"""A forked program behaves like one in a fresh interpreter. Run as a script, this file is such a program."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import psutil
import pytest

pytestmark = [pytest.mark.processes, pytest.mark.linux]


@pytest.fixture(autouse=True)
def _original_environment():
    """Libraries that earlier tests have used may have set variables that rule out a fork."""
    launcher = sys.modules["fleets.launcher"].shared_launcher()  # the program cannot import it
    with patch.dict(os.environ, launcher._environment, clear=True):
        yield


def command(code: str) -> list[str]:
    return [sys.executable, __file__, code]


def is_forked(**options) -> bool:
    code = "print(json.dumps('bitfleet.aggregator.server.service' in sys.modules))"
    return json.loads(subprocess.check_output(command(code), **options))


def test_our_programs_and_theirs_are_forked() -> None:
    assert is_forked()
    assert subprocess.check_output(command("print(is_forked())")) == b"True\n"


@pytest.mark.fresh_interpreter
def test_the_marker_gives_a_fresh_interpreter() -> None:
    assert not is_forked()


def test_what_a_fork_would_ignore_gives_a_fresh_interpreter(tmp_path: Path) -> None:
    assert not is_forked(env=os.environ | {"PYTHONPATH": str(tmp_path)})
    assert not is_forked(env=os.environ | {"BITFLEET_KERNEL": "another"})
    before = os.umask(0o017)
    try:
        assert not is_forked()
    finally:
        os.umask(before)


@pytest.mark.parametrize(
    "code",
    [
        "print(input(), os.getcwd(), os.environ['GIVEN'], os.getppid(), sys.argv, os.getsid(0) == os.getpid())",
        "import atexit; atexit.register(print, 'last'); sys.exit(3)",
        "import threading; threading.Timer(0.1, print, ['late']).start(); sys.exit('a message')",
        "raise ValueError('a bug')",
        "signal.raise_signal(signal.SIGINT)",
    ],
)
def test_a_fork_gives_the_same_result_as_a_fresh_interpreter(code: str, tmp_path: Path) -> None:
    def result(**variables: str) -> tuple:
        options = {"cwd": tmp_path, "env": os.environ | {"GIVEN": "ü"} | variables, "start_new_session": True}
        done = subprocess.run(command(code), input=b"typed", capture_output=True, check=False, **options)
        return done.returncode, done.stdout, done.stderr.splitlines()[-1:]

    assert result() == result(PYTHONPATH=str(tmp_path))


def test_a_fork_is_listed_with_its_command_and_can_be_killed() -> None:
    with subprocess.Popen(command("input()"), stdin=subprocess.PIPE) as process:
        assert psutil.Process(process.pid).cmdline()[:3] == process.args
        process.kill()
        assert process.wait() == -signal.SIGKILL


def test_the_next_program_starts_after_one_that_could_not(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        is_forked(cwd=tmp_path / "missing")
    assert is_forked()


if __name__ == "__main__":
    exec(sys.argv[1])
