"""Long work that a service does away from the coordinator. A fleet that is stepped in one thread does it in place.

The step that needs a result raises `NotYet`, and runs again when the work has ended. So the work must not write to the
database, and the step must be safe to repeat.
"""

from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from enum import StrEnum
from threading import Lock, Thread
from typing import Any, Final, Protocol, TypeVar, cast
from weakref import WeakKeyDictionary

from bitfleet.common.threads import fulfil

T = TypeVar("T")


class NotYet(Exception):
    """Work in the background has not finished."""


class _Fleet(Protocol):
    @property
    def has_background(self) -> bool: ...

    @property
    def wake(self) -> Callable[[], None]: ...


class _Job(Protocol):
    """What is needed of a `JobContext`."""

    @property
    def fleet(self) -> _Fleet: ...


class Lane(StrEnum):
    """A kind of work. Each of a job's lanes does one piece at a time, and does not hold up the others."""

    SUMS = "merge"
    WEIGHTS = "merge weights"
    EXPORT = "export"
    MISSING_EXPORT = "export missing files"


AWAITED_AT_EXIT: Final = frozenset({Lane.EXPORT, Lane.MISSING_EXPORT})
"""ONNX Runtime aborts a process that exits while it is running."""


@dataclass
class _Newest:
    """A lane's newest work. `working` is held by the one that runs, which may belong to an aborted round."""

    inputs: object = None
    result: Future[Any] | None = None
    working: Lock = field(default_factory=Lock)


_LANES: Final = WeakKeyDictionary[_Job, defaultdict[Lane, _Newest]]()


def result_of(context: _Job, lane: Lane, inputs: object, work: Callable[[], T]) -> T:
    """Return the result of `work`, or raise its error. It is started unless the lane has work with equal `inputs`.

    Raises:
        NotYet: it is still running. The coordinator is woken when it ends.
    """
    if not context.fleet.has_background:
        return work()
    newest = _newest(context, lane)
    if newest.result is None or newest.inputs != inputs:
        if newest.result is not None:
            newest.result.cancel()
        newest.inputs = inputs
        newest.result = Future[Any]()
        arguments = work, newest.result, newest.working, context.fleet.wake
        Thread(target=_run, args=arguments, name=lane, daemon=lane not in AWAITED_AT_EXIT).start()
    result = newest.result
    if not result.done():
        raise NotYet
    newest.inputs = newest.result = None
    return cast("T", result.result())


def is_running(context: _Job, lane: Lane) -> bool:
    result = _newest(context, lane).result
    return result is not None and not result.done()


def _newest(context: _Job, lane: Lane) -> _Newest:
    return _LANES.setdefault(context, defaultdict(_Newest))[lane]


def _run(work: Callable[[], Any], result: Future[Any], working: Lock, wake: Callable[[], None]) -> None:
    with working:
        if not result.set_running_or_notify_cancel():
            return
        fulfil(result, work)
    wake()
