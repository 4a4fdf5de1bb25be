"""Runs a program as a service manager would.

    supervisor.py SECONDS PROGRAM…

The program is restarted after each SECONDS, or never if that is 0. The supervisor also waits for orphans, such as those
of a killed shell, so the kernel adds the time of all descendants to that of its children. Only for Linux.
"""

import ctypes
import os
import signal
import sys
from contextlib import suppress
from typing import Final

PR_SET_CHILD_SUBREAPER: Final = 36


class Supervisor:
    """SIGTERM ends the program, and then the supervisor."""

    def __init__(self) -> None:
        self._pid = 0
        self._is_stopping = False

    def run(self, every_s: int, command: list[str]) -> None:
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        signal.signal(signal.SIGALRM, self._end_program)
        signal.signal(signal.SIGTERM, self._end_program)
        while not self._is_stopping:
            self._pid = os.posix_spawn(command[0], command, os.environ)
            signal.alarm(every_s)
            while os.wait()[0] != self._pid:
                pass
            if (signal.alarm(0) or not every_s) and not self._is_stopping:
                sys.exit(f"{command[0]} has ended by itself")

    def _end_program(self, number: int, _: object) -> None:
        self._is_stopping |= number == signal.SIGTERM
        with suppress(ProcessLookupError):
            os.kill(self._pid, signal.SIGTERM)


if __name__ == "__main__":
    Supervisor().run(int(sys.argv[1]), sys.argv[2:])
