"""Works on several pictures at once. Pillow and ONNX Runtime release Python's lock, so threads are enough."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from threading import Lock
from typing import Final, TypeVar

from PIL import Image

from bitfleet.datasets.picture_file import DECODED_BYTES, memory_limit_bytes, quietly, reduce_jpeg
from bitfleet.protocol.model.architecture import Shape

T = TypeVar("T")
R = TypeVar("R")

AHEAD: Final = 8
"""Items that are queued for each thread."""
MEMORY_SHARE: Final = 8
"""Pictures are decoded side by side only if together they fit into an eighth of the memory."""
_threads: Final = ContextVar("threads", default=1)


@contextmanager
def on_threads(count: int) -> Iterator[None]:
    """Let the calling thread's `mapped` and `decoded` use this many threads within a block."""
    before = _threads.set(count)
    try:
        yield
    finally:
        _threads.reset(before)


def threads() -> int:
    return _threads.get()


def mapped(function: Callable[[T], R], items: Iterable[T]) -> Iterator[R]:
    """Like `map`, on several threads."""
    if threads() == 1:
        yield from map(function, items)
        return
    with ThreadPoolExecutor(threads(), "pictures") as pool:
        pending = deque[Future[R]]()
        for item in items:
            pending.append(pool.submit(function, item))
            if len(pending) > AHEAD * threads():
                yield pending.popleft().result()
        yield from (each.result() for each in pending)


def decoded(read: Callable[[Path], R], paths: Iterable[Path], input_shape: Shape) -> Iterator[R]:
    """Like `mapped`, for a function that decodes a file. Large pictures take turns."""
    if threads() == 1:
        yield from map(read, paths)
        return
    turn = Lock()
    most_pixels = memory_limit_bytes() // (MEMORY_SHARE * DECODED_BYTES * threads())

    def read_within_memory(path: Path) -> R:
        if _is_small(path, input_shape, most_pixels):
            return read(path)
        with turn:
            return read(path)

    yield from mapped(read_within_memory, paths)


def _is_small(path: Path, input_shape: Shape, most_pixels: int) -> bool:
    with suppress(Exception), quietly():  # reading it reports the cause
        if path.is_file():
            with Image.open(path) as picture:
                if not picture.info.get("progressive"):
                    reduce_jpeg(picture, input_shape)
                return picture.width * picture.height <= most_pixels
    return False
