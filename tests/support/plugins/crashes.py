"""Notices that a process or thread of a test has died, so that `eventually` does not wait for it until its deadline.

A process has crashed if it exited with an error that nobody has looked at, and the test did not signal it to end.
Processes that other threads start, such as an agent's trainers, are left to those threads.
"""

import os
import signal
import subprocess
import threading
import time
import traceback
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from unittest.mock import patch
from weakref import WeakKeyDictionary

import pytest

GRACE_S = 2.0
"""Time for a supervisor to notice an exit, and for the last message of a process to arrive."""
OUTPUT_LINES = 40
ENDING_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGKILL}


@dataclass
class _Watch:
    logs: set[Path]
    was_told_to_end: bool = False
    exited_at_s: float | None = None


_watches = WeakKeyDictionary[subprocess.Popen, _Watch]()
_thread_crashes: list[str] = []


def find_crash() -> str | None:
    """Describe a process or thread that has crashed, with its output."""
    for process, watch in list(_watches.items()):
        exit_code = _unnoticed_exit_code(process)
        if not exit_code or watch.was_told_to_end:
            continue
        watch.exited_at_s = watch.exited_at_s or time.monotonic()
        if time.monotonic() - watch.exited_at_s >= GRACE_S:
            return f"{process.args} ended with exit code {exit_code}:\n{_last_output(process, watch)}"
    return next(iter(_thread_crashes), None)


def _unnoticed_exit_code(process: subprocess.Popen) -> int | None:
    """Unlike `poll`, this leaves the exit unnoticed. macOS has `waitid` only from Python 3.13."""
    if process.returncode is not None or not hasattr(os, "waitid"):
        return None
    with suppress(ChildProcessError):
        if ended := os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            return ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status
    return None


def _last_output(process: subprocess.Popen, watch: _Watch) -> str:
    """Read its log files and pipes. pytest shows the output of streams that it has inherited."""
    output = b"".join(log.read_bytes() for log in watch.logs if log.is_file())
    for pipe in (process.stdout, process.stderr):
        if pipe and not pipe.closed:
            os.set_blocking(pipe.fileno(), False)  # its own children may keep the pipe open
            with suppress(BlockingIOError):
                output += os.read(pipe.fileno(), 1 << 20)
    return "\n".join(output.decode(errors="replace").splitlines()[-OUTPUT_LINES:])


def _watching_processes(start: Callable[..., None]) -> Callable[..., None]:
    @wraps(start)
    def start_and_watch(process: subprocess.Popen, *arguments, **options) -> None:
        start(process, *arguments, **options)
        if threading.current_thread() is threading.main_thread():
            names = [getattr(options.get(stream), "name", None) for stream in ("stdout", "stderr")]
            _watches[process] = _Watch({Path(name) for name in names if isinstance(name, str)})

    return start_and_watch


def _noting_signals(send: Callable[[int, int], None]) -> Callable[[int, int], None]:
    def note_and_send(pid: int, number: int) -> None:
        for process, watch in list(_watches.items()):
            if process.pid == pid and number in ENDING_SIGNALS:
                watch.was_told_to_end = True
        send(pid, number)

    return note_and_send


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, object, object]:
    report_to_pytest = threading.excepthook

    def note_exception(failure: threading.ExceptHookArgs) -> None:
        _thread_crashes.append(f"a thread has died:\n{''.join(traceback.format_exception(failure.exc_value))}")
        report_to_pytest(failure)

    _thread_crashes.clear()
    with (
        patch.object(subprocess.Popen, "__init__", _watching_processes(subprocess.Popen.__init__)),
        patch.object(os, "kill", _noting_signals(os.kill)),
        patch.object(os, "killpg", _noting_signals(os.killpg)),
        patch.object(threading, "excepthook", note_exception),
    ):
        result = yield
    if nextitem is None or nextitem.path != item.path:  # the tests of one file may share a process
        _watches.clear()
    return result
