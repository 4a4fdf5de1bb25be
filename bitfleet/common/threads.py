"""Work in daemon threads. Unlike those of a pool, they cannot keep a program from exiting."""

from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from threading import Event, Thread
from typing import TypeVar

T = TypeVar("T")


@contextmanager
def running_thread(name: str, run: Callable[[], object], *stop: Event, wait_s: float | None = None) -> Iterator[None]:
    """Call `run` during the block. Then set the `stop` events, and wait for it to return, for at most `wait_s`."""
    thread = Thread(target=run, name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        for event in stop:
            event.set()
        thread.join(wait_s)


def call_in_thread(name: str, work: Callable[[], T]) -> Future[T]:
    result = Future[T]()
    Thread(target=fulfil, args=(result, work), name=name, daemon=True).start()
    return result


def fulfil(result: Future[T], work: Callable[[], T]) -> None:
    try:
        result.set_result(work())
    except Exception as error:  # noqa: BLE001 (raised again by whoever takes the result)
        result.set_exception(error)
