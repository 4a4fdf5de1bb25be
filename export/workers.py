"""Run tasks in worker processes that may be killed at any moment, for example when memory runs out.

Each worker has its own pipe, which closes when the worker dies. The workers of `ProcessPoolExecutor` share one pipe, so
that pool waits forever if one of them dies halfway through sending a result.

Workers are spawned, because a forked ONNX Runtime inherits locks that are never released. They ignore Ctrl-C and exit
with their parent.
"""

import os
import signal
import threading
import traceback
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from multiprocessing import get_context, parent_process
from multiprocessing.connection import Connection, wait
from typing import Any, Final, TypeVar, cast

from threadpoolctl import threadpool_limits

from bitfleet.common.progress import Progress

Task = TypeVar("Task")
Result = TypeVar("Result")

_STARTING: Final = threading.Lock()


def run_all(
    function: Callable[[Task], Result], tasks: Mapping[str, Task], workers: int
) -> Generator[tuple[str, Result | None]]:
    """Yield each task's key and result when it is ready, with None if its worker died.

    Exceptions of `function` are raised here. Closing the generator kills the workers.
    """
    waiting = deque(tasks)
    idle = list[Connection]()
    busy = dict[Connection, str]()
    with ExitStack() as running:
        while waiting or busy:
            needed = min(workers - len(busy), len(waiting))
            idle += [running.enter_context(worker(function)) for _ in range(needed - len(idle))]
            for _ in range(needed):
                pipe = idle.pop()
                key = waiting.popleft()
                busy[pipe] = key
                with suppress(OSError):  # the worker is dead, which `recv` reports below
                    pipe.send(tasks[key])
            ready = wait(busy)
            for pipe in [each for each in busy if each in ready]:
                try:
                    result, error = pipe.recv()
                    idle.append(pipe)
                except (EOFError, OSError):
                    result = None
                    error = None
                if error is not None:
                    raise error
                yield busy.pop(pipe), result


def run_one(function: Callable[[Task, Progress], Result], task: Task, progress: Progress) -> Result | None:
    """Run one task in a worker, and pass on its progress. Return None if the worker died."""
    reports, reporting = get_context("spawn").Pipe(duplex=False)
    with reports, reporting, worker(partial(_with_reports, function, reporting)) as pipe:
        with suppress(OSError):  # the worker is dead, which `recv` reports below
            pipe.send(task)
        while reports in wait([reports, pipe]):
            progress(*reports.recv())
        try:
            result, error = pipe.recv()
        except (EOFError, OSError):
            return None
    if error is not None:
        raise error
    return cast("Result", result)


def _with_reports(function: Callable[[Task, Progress], Result], reporting: Connection, task: Task) -> Result:
    return function(task, lambda done, total: reporting.send((done, total)))


@contextmanager
def worker(function: Callable[[Any], Any], *, from_fork_server: bool = False) -> Iterator[Connection]:
    """Run a worker for the duration of the block. Its pipe answers each task with a result and an exception or None."""
    context = get_context("forkserver") if from_fork_server else get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_serve, args=(function, theirs))
    with ours:
        with theirs, own_modules_first():
            process.start()
        try:
            yield ours
        finally:
            process.kill()
            process.join()


@contextmanager
def own_modules_first() -> Iterator[None]:
    """Keep processes started in this block from importing modules from the current folder."""
    with _STARTING:
        before = os.environ.get("PYTHONSAFEPATH")
        os.environ["PYTHONSAFEPATH"] = "1"
        try:
            yield
        finally:
            if before is None:
                del os.environ["PYTHONSAFEPATH"]
            else:
                os.environ["PYTHONSAFEPATH"] = before


def _serve(function: Callable[[Any], Any], pipe: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threadpool_limits(1, user_api="blas")
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    with suppress(EOFError, OSError):  # the parent is gone
        while True:
            pipe.send(_attempt(function, pipe.recv()))


def _attempt(function: Callable[[Task], Result], task: Task) -> tuple[Result | None, Exception | None]:
    try:
        return function(task), None
    except Exception as error:  # noqa: BLE001 (the parent raises it)
        error.add_note(f"In the worker:\n{traceback.format_exc()}")
        return None, error


def _exit_with_parent() -> None:
    parent = parent_process()
    if parent is not None:
        parent.join()
        os._exit(1)
