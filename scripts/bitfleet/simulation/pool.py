"""A pool of worker processes that all runs share. Each computes with one thread, and exits with this process.

Workers watch a pipe whose other end only this process holds. When it closes, they exit immediately, even in the middle
of a task. This process closes the pipe after Ctrl-C, and the kernel closes it after SIGKILL.
"""

import multiprocessing
import os
import signal
import threading
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import AbstractContextManager
from multiprocessing import forkserver
from multiprocessing.connection import Connection
from typing import Final, ParamSpec, Protocol, TypeVar

from export.workers import own_modules_first

PRELOADED: Final = ["aggregator.context", "export.passes"]
"""Preloads the slowest imports: SQLAlchemy and ONNX.

The fork server only finds installed modules. None of them may import ONNX Runtime, which cannot be forked.
"""

P = ParamSpec("P")
R = TypeVar("R")


class Workers(Protocol):
    """Worker processes, either local (`WorkerPool`) or on a cluster (`simulation.cluster`).

    `workers` is their number, and `processor` is the PyTorch device that they use.
    """

    @property
    def workers(self) -> int: ...

    @property
    def processor(self) -> str: ...

    def share(self, data: bytes) -> bytes:
        """Return a handle to pass as the first argument of many tasks, so that `data` is sent only once."""
        ...

    def submit(self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> "Future[R]":
        """Call a module-level function in a worker."""
        ...


class WorkerPool(AbstractContextManager["WorkerPool"]):
    """A process pool that does not wait for its tasks on exit.

    `processor` is their PyTorch device; several workers may share one.
    """

    def __init__(self, workers: int, processor: str) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(PRELOADED)
        with own_modules_first():
            forkserver.ensure_running()
        held, self._parent_pipe = context.Pipe(duplex=False)
        self.workers, self.processor = workers, processor
        self._pool = ProcessPoolExecutor(workers, mp_context=context, initializer=_prepare, initargs=(held,))

    def share(self, data: bytes) -> bytes:
        return data

    def submit(self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        return self._pool.submit(function, *args, **kwargs)

    def __exit__(self, *_: object) -> None:
        self._parent_pipe.close()
        self._pool.shutdown(wait=True, cancel_futures=True)


def _prepare(parent_pipe: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a terminal sends Ctrl-C to all processes; the parent decides
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    threading.Thread(target=_exit_when_closed, args=(parent_pipe,), name="leash", daemon=True).start()


def _exit_when_closed(parent_pipe: Connection) -> None:
    parent_pipe.poll(None)
    os._exit(1)
