"""Supervise a child process: start it, wait until it is ready, restart it if it dies, and stop it on exit."""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Self

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.transport.mqtt import exit_with_parent

READY_WITHIN_S: Final = 20.0
"""A Raspberry Pi Zero needs about ten seconds to import a Python broker."""
STOP_WITHIN_S: Final = 5.0
FIRST_PAUSE_S: Final = 0.2
LONGEST_PAUSE_S: Final = 5.0
STEADY_AFTER_S: Final = 30.0
"""The restart delay is reset if the child ran for this long."""
MAX_LOG_BYTES: Final = 1 << 20


class ChildError(AggregatorError):
    """The child cannot be started. The message includes its last log line."""


class Child:
    """A child process that runs for the duration of a `with` block.

    One thread starts it and waits for its end, always the same one: with `exit_with_parent` the kernel kills a child
    when the *thread* that started it ends.

    Args:
        command: program and arguments.
        log: where its output goes.
        ready: raises OSError until the child is ready.
        report: called with a message when the child dies or is running again.
        environment: added to this process's own.

    Raises:
        ChildError: on entry, if it does not get ready.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        log: Path,
        ready: Callable[[], object],
        report: Callable[[str], None],
        environment: dict[str, str] | None = None,
    ) -> None:
        self._command = list(command)
        self._log = log
        self._ready = ready
        self._report = report
        self._environment = {**os.environ, **(environment or {})}
        self._process: subprocess.Popen[bytes] | None = None
        self._stopping = threading.Event()
        self._first_start = threading.Event()
        self._failure = ""
        self._thread = threading.Thread(target=self._supervise, name="broker-child", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        try:
            self._first_start.wait()
        except BaseException:  # raised by a signal handler
            self.__exit__()
            raise
        if self._failure:
            self._thread.join()
            raise ChildError(self._failure)
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._end(self._process)
        self._thread.join()

    def signal(self, number: int) -> None:
        """Signal the child if it is running. Otherwise it reads its files at the next start anyway."""
        process = self._process
        if process is not None and process.poll() is None:
            process.send_signal(number)

    @property
    def pid(self) -> int | None:
        """The process id, or None before the first start."""
        return self._process.pid if self._process else None

    def _supervise(self) -> None:
        pause_s = FIRST_PAUSE_S
        while not self._stopping.is_set():
            started_at = time.monotonic()
            try:
                failure = self._run_once()
            except OSError as error:
                failure = f"cannot be started: {error}"
            if not self._first_start.is_set():
                self._failure = f"{self._command[0]} {failure}"
                self._first_start.set()
                return
            if self._stopping.is_set():
                return
            pause_s = FIRST_PAUSE_S if time.monotonic() - started_at > STEADY_AFTER_S else pause_s
            self._report(f"{self._command[0]} {failure}; starting it again in {pause_s:.1f} s")
            self._stopping.wait(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    def _run_once(self) -> str:
        """Start the child, wait for it to exit, and describe how it ended."""
        self._process = process = self._start()
        if self._wait_until_ready(process):
            if self._first_start.is_set():
                self._report(f"{self._command[0]} runs again (process {process.pid})")
            self._first_start.set()
        elif self._stopping.is_set() or not self._first_start.is_set():
            self._end(process)  # do this first, to flush its output
            return f"did not start: {self._last_log_line()}"
        return f"ended with {_describe_exit(process.wait())} ({self._last_log_line()})"

    def _start(self) -> subprocess.Popen[bytes]:
        if self._log.exists() and self._log.stat().st_size > MAX_LOG_BYTES:
            self._log.unlink()
        with self._log.open("ab") as log:
            return subprocess.Popen(
                # -I stops the environment and neighbouring files from shadowing the standard library.
                [sys.executable, "-I", exit_with_parent.__file__, str(os.getpid()), *self._command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=self._environment,
                start_new_session=True,  # must survive Ctrl-C, so that the aggregator can publish "offline"
            )

    def _wait_until_ready(self, process: subprocess.Popen[bytes]) -> bool:
        give_up_at = time.monotonic() + READY_WITHIN_S
        while process.poll() is None and time.monotonic() < give_up_at and not self._stopping.is_set():
            try:
                self._ready()
            except OSError:
                self._stopping.wait(0.05)
            else:
                return True
        return False

    def _last_log_line(self) -> str:
        log = self._log.read_text(encoding="utf-8", errors="replace") if self._log.exists() else ""
        lines = log.strip().splitlines()
        return lines[-1].strip() if lines else f"nothing in {self._log}"

    @staticmethod
    def _end(process: subprocess.Popen[bytes] | None) -> None:
        if process is None:
            return
        process.terminate()
        try:
            process.wait(STOP_WITHIN_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _describe_exit(returncode: int) -> str:
    return f"signal {-returncode}" if returncode < 0 else f"exit status {returncode}"
