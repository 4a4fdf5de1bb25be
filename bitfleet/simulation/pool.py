"""A pool of worker processes that all runs share. Each computes with one thread, and exits with this process."""

import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from multiprocessing import set_forkserver_preload
from multiprocessing.connection import Connection
from operator import call
from queue import SimpleQueue
from types import ModuleType
from typing import Final, ParamSpec, Protocol, TypeVar, cast

from bitfleet.export.blas import one_thread
from bitfleet.export.workers import worker

PRELOADED: Final = ["bitfleet.aggregator.context", "bitfleet.export.passes"]
"""Preloads the slowest imports: SQLAlchemy and ONNX.

The fork server only finds installed modules. None of them may import ONNX Runtime, which cannot be forked.
"""

P = ParamSpec("P")
R = TypeVar("R")


class Workers(Protocol):
    """Worker processes, either local (`WorkerPool`) or on a cluster (`simulation.cluster`).

    `workers` is their number, and `processor` is what trains for them: `cpu`, `cuda` or `auto`.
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


@contextmanager
def _without_main() -> Iterator[None]:
    """Keep workers that start in this block from running the caller's script, which may lack a main guard."""
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


class WorkerPool(AbstractContextManager["WorkerPool"]):
    """A process pool that does not wait for its tasks on exit. A task whose worker has died raises BrokenProcessPool.

    All workers share one GPU.
    """

    def __init__(self, workers: int, processor: str) -> None:
        set_forkserver_preload(PRELOADED)
        self.workers = workers
        self.processor = processor
        self._idle = SimpleQueue[Connection]()
        with ExitStack() as running, _without_main():
            self._threads = running.enter_context(ThreadPoolExecutor(workers))
            for _ in range(workers):
                self._idle.put(running.enter_context(worker(call, from_fork_server=True)))
            self._running = running.pop_all()

    def share(self, data: bytes) -> bytes:
        return data

    def submit(self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        return self._threads.submit(self._run, partial(function, *args, **kwargs))

    def _run(self, task: Callable[[], R]) -> R:
        pipe = self._idle.get()
        try:
            pipe.send(task)
            result, error = pipe.recv()
        except (EOFError, OSError) as ended:
            raise BrokenProcessPool("a worker has ended") from ended
        finally:
            self._idle.put(pipe)
        if error is not None:
            raise error
        return cast("R", result)

    def __exit__(self, *_: object) -> None:
        self._running.close()


class NoWorkers(AbstractContextManager["NoWorkers"]):
    """Does each task in this process, where a debugger sees it. On exit, the current task is finished first."""

    workers = 1

    def __init__(self, processor: str) -> None:
        self.processor = processor
        self._running = ExitStack()
        self._running.enter_context(one_thread())
        self._thread = ThreadPoolExecutor(1)
        self._running.callback(self._thread.shutdown, cancel_futures=True)

    def share(self, data: bytes) -> bytes:
        return data

    def submit(self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        return self._thread.submit(function, *args, **kwargs)

    def __exit__(self, *_: object) -> None:
        self._running.close()
