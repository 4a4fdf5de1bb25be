"""Runs tasks on the workers of a Dask cluster instead of local processes.

A task is sent as bytes that only a worker unpickles, so the scheduler does not need bitfleet. When a worker dies, Dask
reassigns its tasks. Results are bit-identical as long as all workers run the same software versions.
"""

import pickle
import re
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from importlib import import_module
from threading import Lock
from typing import Any, Final, ParamSpec, TypeVar, cast
from weakref import WeakSet

import dask
import distributed
from distributed.scheduler import KilledWorker

from bitfleet.provisioning.machine import software
from bitfleet.simulation.setup import SimulationError

CONNECT_S: Final = 10
START: Final = "start workers with the same version of bitfleet"
_ADDRESS: Final = re.compile(r"([a-z]+://)?(\[[0-9a-fA-F:]+\]|[\w.-]+):\d{1,5}")
_ONE_AT_A_TIME: Final = Lock()
"""PyTorch uses one thread per worker, whatever Dask's settings, because floating-point sums depend on the count."""

P = ParamSpec("P")
R = TypeVar("R")


class ClusterPool(AbstractContextManager["ClusterPool"]):
    """The workers of the cluster whose scheduler has this address."""

    def __init__(self, address: str, processor: str) -> None:
        """Connect, and check the workers.

        Raises:
            SimulationError: the address is invalid, nothing answers, or the workers are missing or outdated.
        """
        if not _ADDRESS.fullmatch(address):
            raise SimulationError(f"cluster {address!r}: expected an address such as tcp://head:8786")
        self.processor = processor
        self._name = f"cluster {address}"
        try:
            self._client = distributed.Client(address, timeout=CONNECT_S, set_as_default=False)
        except (OSError, ValueError) as error:
            raise SimulationError(f"{self._name}: no scheduler responds: {error}") from error
        self._answers: WeakSet[Future[Any]] = WeakSet()
        self._executor = self._client.get_executor(pure=False)
        try:
            self._check()
        except BaseException:
            self._client.close()
            raise

    @property
    def workers(self) -> int:
        return max(len(self._client.nthreads()), 1)

    def share(self, data: bytes) -> bytes:
        """Share data as the result of a task, which Dask recomputes if the workers that hold it die."""
        with dask.config.set({"distributed.admin.large-graph-warning-threshold": len(data) + (1 << 20)}):
            return cast("bytes", self._client.submit(_identity(), data, pure=False))

    def submit(self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> "Future[R]":
        shared = [argument for argument in args[:1] if isinstance(argument, distributed.Future)]
        call = pickle.dumps((function, args[len(shared) :], kwargs))
        task: Future[R] = self._executor.submit(_portable_answer(), software(), call, *shared)
        answer: Future[R] = Future()
        self._answers.add(answer)
        answer.add_done_callback(lambda done: task.cancel() if done.cancelled() else None)
        task.add_done_callback(partial(self._forward, answer))
        return answer

    def __exit__(self, *_: object) -> None:
        self._client.close()
        for answer in list(self._answers):  # threads may wait for them
            if answer.cancel():
                answer.set_running_or_notify_cancel()

    def _check(self) -> None:
        found = self._client.run(_portable_answer(), software(), pickle.dumps((str, (), {})), on_error="return")
        if not found:
            raise SimulationError(f"{self._name}: it has no workers; {START}")
        for worker, answer in found.items():
            if isinstance(answer, Exception):
                raise SimulationError(f"{self._name}, worker {worker}: {_explain(answer)}") from answer

    def _forward(self, answer: "Future[R]", task: "Future[R]") -> None:
        """Forward a task's result, or an error that says what to do."""
        if answer.cancelled() or not answer.set_running_or_notify_cancel():
            return
        if task.cancelled():
            answer.set_exception(SimulationError(f"{self._name}: the connection was lost; {_RESUME}"))
            return
        error = task.exception()
        if error is None:
            answer.set_result(task.result())
        elif isinstance(error, KilledWorker):
            answer.set_exception(SimulationError(f"{self._name}: several workers died on the same task; {_RESUME}"))
        elif isinstance(error, ImportError):
            answer.set_exception(SimulationError(f"{self._name}: {_explain(error)}"))
        else:
            answer.set_exception(error)


_RESUME: Final = "the same command resumes from the previous round"


def answer(expected: str, call: bytes, *shared: bytes) -> Any:
    """Run a task in a worker.

    Raises:
        SimulationError: this worker has another version.
    """
    if software() != expected:
        raise SimulationError(f"it has {software()}: expected {expected}; {START}")
    function, args, kwargs = pickle.loads(call)  # noqa: S301 (any Dask client can already run code here)
    with _ONE_AT_A_TIME:
        return function(*shared, *args, **kwargs)


def _portable_answer() -> Callable[..., Any]:
    """Wrap `answer` in a function that is pickled by value: the scheduler unpickles it but cannot import it."""

    def call_answer(*args: Any) -> Any:
        return import_module("bitfleet.simulation.cluster").answer(*args)

    return call_answer


def _identity() -> Callable[[bytes], bytes]:
    return lambda data: data


def _explain(error: BaseException) -> str:
    return f"bitfleet cannot be loaded ({error}); {START}" if isinstance(error, ImportError) else str(error)
