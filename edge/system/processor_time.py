"""The processor time of one of our programs and its children: what it was used for, and its entry in the account."""

import os
import resource
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Final, Self

from bitfleet.edge.system.account import Account
from bitfleet.edge.system.board import work_mj
from bitfleet.protocol.wire.spending import Use

_TIMES: Final = slice(11, 15)
"""In /proc/PID/stat, after the program's name: user and system time, of the process and of its ended children."""
_READINGS: Final = 3
SETTLE_EVERY_S: Final = 10.0
"""Asking the kernel takes about a millisecond."""
_SETTLED: Final = "BITFLEET_SETTLED"
"""The process id and the seconds that are in the account. An agent that executes its successor keeps both."""


class _Killed:
    """The processor time of killed descendants, which the kernel has forgotten."""

    cpu_s = 0.0
    lock = threading.Lock()


def total_cpu_s() -> float:
    """Return the processor time of this process and all its descendants, whether they run or have ended."""
    for _ in range(_READINGS):
        ended_s = _ended_cpu_s()
        running_s = _descendants_cpu_s(os.getpid()) if _may_have_children() else 0.0
        if _ended_cpu_s() == ended_s:  # otherwise a child has ended meanwhile, and may be in neither sum
            break
    return time.process_time() + ended_s + _Killed.cpu_s + running_s


def _ended_cpu_s() -> float:
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return ended.ru_utime + ended.ru_stime


def _may_have_children() -> bool:
    """One system call, where looking for them may mean reading every process of the machine."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    except AttributeError:  # macOS, before Python 3.13
        pass
    return True


@contextmanager
def keeping_descendants_time(child: int) -> Iterator[None]:
    """Kill a child's whole tree in this block. The kernel forgets a process's time unless its parent waits for it."""
    cpu_s = _descendants_cpu_s(child)
    yield
    with _Killed.lock:
        _Killed.cpu_s += cpu_s


def _descendants_cpu_s(pid: int) -> float:
    if _lists_children():
        return _children_cpu_s(str(pid))
    import psutil  # noqa: PLC0415 (a camera does not need it otherwise)

    total_s = 0.0
    with suppress(psutil.Error):
        for process in psutil.Process(pid).children(recursive=True):
            with suppress(psutil.Error):
                times = process.cpu_times()
                total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


@cache
def _lists_children() -> bool:
    """The kernels of JetPack 6 and macOS do not."""
    return Path("/proc/thread-self/children").exists()


def _children_cpu_s(pid: str) -> float:
    """Psutil would read every process of the machine to find them."""
    total_s = 0.0
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                total_s += sum(map(_tree_cpu_s, (thread / "children").read_text(encoding="ascii").split()))
    return total_s


def _tree_cpu_s(pid: str) -> float:
    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    return sum(map(int, fields[_TIMES])) / os.sysconf("SC_CLK_TCK") + _children_cpu_s(pid)


class Timesheet:
    """Collects processor time by use, and the pictures that were classified in it. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._cpu_s = defaultdict[Use, float](float)
        self._pictures = Counter[Use]()
        self._mj = defaultdict[Use, float](float)

    def add(self, use: Use, cpu_s: float, *, pictures: int = 0) -> None:
        with self._lock:
            self._cpu_s[use] += max(0.0, cpu_s)
            self._pictures[use] += pictures

    def add_energy(self, use: Use, mj: float) -> None:
        """Add energy that processor time does not show, such as a GPU's."""
        with self._lock:
            self._mj[use] += mj

    def take_energy(self) -> list[tuple[Use, float]]:
        with self._lock:
            return [(use, self._mj.pop(use)) for use in list(self._mj)]

    @contextmanager
    def timing(self, use: Use, *, pictures: int = 0, clock: Callable[[], float] = time.process_time) -> Iterator[None]:
        """Add the time of a block. Pass `time.thread_time` if other threads do other work meanwhile."""
        began_s = clock()
        try:
            yield
        finally:
            self.add(use, clock() - began_s, pictures=pictures)

    def take(self) -> list[tuple[Use, float, int]]:
        """Return each use with its seconds and pictures, and start again from zero."""
        with self._lock:
            return [(use, self._cpu_s.pop(use), self._pictures.pop(use)) for use in list(self._cpu_s)]


def _settled_before_s() -> float:
    if threading.current_thread() is not threading.main_thread():
        return total_cpu_s()  # we run inside another program, whose past is not ours
    pid, _, settled_s = os.environ.get(_SETTLED, "").partition(" ")
    return float(settled_s) if pid == str(os.getpid()) else 0.0


class ProcessAccount:
    """Adds all the processor time of this program to the device's account, at the board's power for a busy core.

    Call `tick` regularly from one thread. Leaving the context settles and saves.

    Time on the `timesheet` goes to its use. All other time since the process started goes to `rest`.
    """

    def __init__(self, account: Account, timesheet: Timesheet, rest: Use = Use.OVERHEAD) -> None:
        self.account = account
        self.timesheet = timesheet
        self.rest = rest
        self._settled_s = _settled_before_s()
        self._has_settled = False
        self._due_s = time.monotonic() + SETTLE_EVERY_S

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.settle()
        self.account.save()
        os.environ[_SETTLED] = f"{os.getpid()} {self._settled_s}"

    def tick(self) -> None:
        if time.monotonic() >= self._due_s:
            self.settle()

    def settle(self) -> None:
        """Bring the account up to date."""
        self._due_s = time.monotonic() + SETTLE_EVERY_S
        self._has_settled = True
        entries = self.timesheet.take()
        total_s = total_cpu_s()
        for use, cpu_s, pictures in [*entries, (self.rest, total_s, 0)]:
            unsettled_s = max(0.0, total_s - self._settled_s)  # a part may have gone to `rest` while the work ran
            self._add(use, min(cpu_s, unsettled_s), pictures)
        for use, mj in self.timesheet.take_energy():
            self.account.add(use, mj)

    def set_setting_up(self, *, active: bool) -> None:
        """Begin or end work that is needed only once, and does not count against the budget."""
        if active != self.account.is_setting_up:
            if not active or self._has_settled:  # starting the process is a part of a setup that it begins with
                self.settle()
            self.account.is_setting_up = active

    def _add(self, use: Use, cpu_s: float, pictures: int) -> None:
        self._settled_s += cpu_s
        self.account.add(use, work_mj(cpu_s), pictures=pictures)
