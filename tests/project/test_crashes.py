"""A wait in the tests ends when a process or thread has crashed, but not when a process has ended as planned."""

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import psutil
import pytest
from support.plugins import crashes
from support.servers.mqtt_client import eventually

pytestmark = [pytest.mark.processes, pytest.mark.linux]

CRASHING = ["sh", "-c", "echo no such model >&2; exit 3"]


@pytest.fixture(autouse=True)
def _short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(crashes, "GRACE_S", 0.1)


def wait_in_vain() -> str:
    with pytest.raises(AssertionError) as failure:
        eventually(lambda: False, "a model")
    return str(failure.value)


def wait_past_the_grace() -> None:
    end_s = time.monotonic() + 5 * crashes.GRACE_S
    eventually(lambda: time.monotonic() > end_s, "some time")


def test_a_wait_ends_with_the_log_of_a_crashed_process(tmp_path: Path) -> None:
    with (tmp_path / "log").open("w") as log, subprocess.Popen(CRASHING, stderr=log):
        for _ in ("this test", "the next test that shares the process"):
            assert "ended with exit code 3:\nno such model" in wait_in_vain()
    wait_past_the_grace()  # its owner has cleaned up


def test_a_wait_ends_with_the_piped_output_of_one_of_our_programs() -> None:
    command = [sys.executable, "-P", "-m", "bitfleet", "--no-such-option"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True):
        assert "No such option" in wait_in_vain()


def test_a_wait_ends_if_something_else_kills_a_process() -> None:
    command = ["sh", "-c", "trap '' HUP; echo; read -r _; kill -KILL $$"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        process.send_signal(signal.SIGHUP)  # which does not ask it to end
        process.stdin.close()
        assert "ended with exit code -9" in wait_in_vain()


@pytest.mark.parametrize(
    "end",
    [
        subprocess.Popen.terminate,
        lambda process: psutil.Process(process.pid).kill(),
        lambda process: os.killpg(process.pid, signal.SIGKILL),
    ],
    ids=["subprocess", "psutil", "group"],
)
def test_a_wait_continues_after_the_test_has_ended_a_process(end) -> None:
    with subprocess.Popen(["sleep", "60"], start_new_session=True) as process:
        end(process)
        wait_past_the_grace()


def test_a_wait_continues_after_a_success_or_an_expected_error() -> None:
    with subprocess.Popen(["true"]), subprocess.Popen(CRASHING) as failing:
        assert failing.wait() == 3
        wait_past_the_grace()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_wait_ends_with_the_exception_of_a_thread() -> None:
    thread = threading.Thread(target=int, args=["one"])
    thread.start()
    assert "ValueError: invalid literal" in wait_in_vain()
    thread.join()
