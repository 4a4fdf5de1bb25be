"""An unreliable network: two TUN devices, each in its own namespace, with real packets passing between them.

A test can delay packets, lose some or drop all, and TCP reacts as it normally would. `tc netem` is the usual tool for
this, but some kernels lack it.
"""

import fcntl
import heapq
import os
import random
import select
import struct
import subprocess
import threading
import time
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from release.containers import private_network

TUN: Final = Path("/dev/net/tun")
TUNSETIFF: Final = 0x400454CA
IFF_TUN, IFF_NO_PI = 0x0001, 0x1000
MTU: Final = 1500
NEAR, FAR = "10.213.77.1", "10.213.77.2"


def available() -> bool:
    """Whether this process may create namespaces and network devices."""
    return os.geteuid() == 0 and TUN.exists() and _works("ip", "netns", "list")


class LossyNetwork:
    """The `with` block, and the processes that it starts, run at `near`. Commands with `prefix` run at the far end.

    Args:
        delay_s: the delay of every packet, in each direction.
        loss: the fraction of packets that are lost, in each direction.
        seed: decides which packets are lost.
    """

    near: Final = NEAR

    def __init__(self, *, delay_s: float, loss: float, seed: int = 0) -> None:
        self._delay_s, self._loss, self._rng = delay_s, loss, random.Random(seed)
        self._name = f"bitfleet-{os.getpid()}"
        self.parted, self._closing = threading.Event(), threading.Event()
        self.carried = self.lost = 0
        self._pump = threading.Thread(target=self._run, name="lossy", daemon=True)

    @property
    def prefix(self) -> tuple[str, ...]:
        """The prefix for a command that runs at the far end."""
        return ("ip", "netns", "exec", self._name)

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.enter_context(private_network())  # a new address on the machine would abort browsers' requests
            self._ends = [_tun("near"), _tun("far")]
            for end in self._ends:
                stack.callback(os.close, end)
            _ip("netns", "add", self._name)
            stack.callback(_ip, "netns", "delete", self._name)
            _ip("link", "set", "far", "netns", self._name)
            _ip("address", "add", f"{NEAR}/30", "dev", "near")
            _ip("link", "set", "near", "up")
            _ip("-n", self._name, "address", "add", f"{FAR}/30", "dev", "far")
            _ip("-n", self._name, "link", "set", "far", "up")
            self._pump.start()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._closing.set()
        self._pump.join()
        self._stack.close()

    def _run(self) -> None:
        waiting: list[tuple[float, int, int, bytes]] = []
        number = 0
        while not self._closing.is_set():
            pause_s = min(0.1, max(0.0, waiting[0][0] - time.monotonic())) if waiting else 0.1
            for end in select.select(self._ends, [], [], pause_s)[0]:
                packet, other = os.read(end, MTU + 64), self._ends[end == self._ends[0]]
                number += 1
                if self.parted.is_set() or self._rng.random() < self._loss:
                    self.lost += 1
                else:
                    heapq.heappush(waiting, (time.monotonic() + self._delay_s, number, other, packet))
            while waiting and waiting[0][0] <= time.monotonic():
                _, _, other, packet = heapq.heappop(waiting)
                os.write(other, packet)
                self.carried += 1


def _tun(name: str) -> int:
    end = os.open(TUN, os.O_RDWR)
    fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return end


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


def _works(*command: str) -> bool:
    try:
        return subprocess.run(command, capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False
