"""Hear of changes in the picture folder from the kernel. Shares send no events, so agents also scan on a timer."""

import errno
import logging
import os
import select
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import ceil, inf
from pathlib import Path
from typing import Final

from edge.data.class_folders import PICTURES, is_unlabelled

try:
    from inotify_simple import INotify, flags
except ImportError:  # only Linux has it
    INotify = None

log = logging.getLogger(__name__)

QUICK_S: Final = 0.1
"""A change that is over within this time is reported after as long again."""
SETTLE_S: Final = 1.0
"""The pause that ends a longer series of changes, so that a long copy makes one version."""
STALLED_S: Final = 30.0
"""The same while a picture is open for writing."""
MOST_FOLDERS: Final = 2000
"""Small boards allow 8,192 watches for all programs together. Scans find the changes in further folders."""


class FolderEvents:
    """Listens on a thread of its own, and calls `on_settled` there when changes have stopped.

    Attributes:
        count: of the events so far. A scan that began after `on_settled` is complete if this has not risen since.
    """

    def __init__(self, folder: Path, on_settled: Callable[[int], object]) -> None:
        self.count = 0
        self._folder = folder
        self._on_settled = on_settled
        self._open_pictures = set[tuple[int, str]]()
        self._first_s = self._last_s = -inf
        self._pause_s: float | None = None
        self._has_warned = False
        self._closer: int | None = None

    @property
    def is_copying(self) -> bool:
        """Whether a picture has been written to, and not closed yet."""
        return bool(self._open_pictures)

    def start(self) -> None:
        """Begin to listen, or begin again, since the folder may have been created or mounted meanwhile."""
        self.close()
        if INotify is not None:
            closed, self._closer = os.pipe()
            threading.Thread(target=self._run, args=(closed,), name="folder events", daemon=True).start()

    def close(self) -> None:
        if self._closer is not None:
            os.close(self._closer)
            self._closer = None

    def _run(self, closed: int) -> None:
        try:
            with INotify() as kernel:
                self._listen(kernel, closed)
        except OSError as error:
            if not self._has_warned:
                advice = "new pictures are noticed later. Raise fs.inotify.max_user_watches or max_user_instances"
                log.warning("cannot watch %s (%s), so %s", self._folder, errno.errorcode.get(error.errno or 0), advice)
            self._has_warned = True
        finally:
            self._open_pictures.clear()
            os.close(closed)

    def _listen(self, kernel: INotify, closed: int) -> None:
        self._add_watches(kernel)
        waiting = select.poll()
        waiting.register(kernel, select.POLLIN)
        waiting.register(closed, select.POLLIN)
        while closed not in dict(waiting.poll(self._wait_ms())):
            events = kernel.read(timeout=0)
            for event in events:
                self._on_event(event.wd, event.name, event.mask)
            if any(event.mask & (flags.ISDIR | flags.Q_OVERFLOW) for event in events):
                self._add_watches(kernel)
            if self._wait_ms() == 0:
                self._pause_s = None
                self._open_pictures.clear()
                self._on_settled(self.count)

    def _wait_ms(self) -> int | None:
        """Return the time until the changes count as settled, or None if there are none."""
        if self._pause_s is None:
            return None
        pause_s = STALLED_S if self.is_copying else self._pause_s
        return max(0, ceil(1000 * (self._last_s + pause_s - time.monotonic())))

    def _on_event(self, watch: int, name: str, mask: int) -> None:
        if name.startswith(".") or (mask & flags.MODIFY and not name.lower().endswith(tuple(PICTURES))):
            return
        if mask & flags.Q_OVERFLOW:
            self._open_pictures.clear()
        elif mask & flags.MODIFY:
            self._open_pictures.add((watch, name))
        else:
            self._open_pictures.discard((watch, name))
        now_s = time.monotonic()
        if now_s - self._last_s > SETTLE_S:
            self._first_s = now_s
        self._last_s = now_s
        may_go_on = now_s - self._first_s > QUICK_S or mask & flags.DELETE  # deleted pictures are often replaced
        self._pause_s = SETTLE_S if may_go_on else self._pause_s or QUICK_S
        self.count += 1

    def _add_watches(self, kernel: INotify) -> None:
        mask = flags.CREATE | flags.MODIFY | flags.CLOSE_WRITE | flags.MOVED_FROM | flags.MOVED_TO | flags.DELETE
        watches = set[int]()
        folders = deque([os.fspath(self._folder)])
        while folders and len(watches) < MOST_FOLDERS:
            folder = folders.popleft()
            with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                watch = kernel.add_watch(folder, mask | flags.ONLYDIR)
                if watch not in watches:  # links may form a loop
                    watches.add(watch)
                    folders += _subfolders(folder)


def _subfolders(folder: str) -> list[str]:
    with suppress(OSError), os.scandir(folder) as entries:
        visible = (entry for entry in entries if not entry.name.startswith("."))
        return [entry.path for entry in visible if entry.is_dir() and not is_unlabelled(entry.name)]
    return []
