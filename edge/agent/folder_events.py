"""Hear of changes in the picture folder from the kernel. Shares send no events, so agents also scan on a timer."""

import errno
import logging
import os
import re
import select
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import ceil, inf
from pathlib import Path
from typing import Any, Final

from bitfleet.datasets.class_folders import LABEL_FILES, PICTURES, is_picture, is_unlabelled, is_visible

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
_MOST_NAMES: Final = 2000
"""Beyond this many changed files, only their folder is reported."""
_PARTIAL_PICTURE: Final = re.compile(rf"({'|'.join(map(re.escape, PICTURES))})[.~]", re.IGNORECASE)
"""The name under which rsync, Syncthing or a browser writes a picture, such as `.7.jpg.Xy12Ab`."""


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
        self._watched: dict[int, str] = {}
        self._changed = set[Path]()
        self._lock = threading.Lock()
        self._first_s = self._last_s = -inf
        self._pause_s: float | None = None
        self._has_warned = False
        self._closer: int | None = None

    @property
    def is_copying(self) -> bool:
        """Whether a picture has been written to, and not closed yet."""
        return bool(self._open_pictures)

    def take_changes(self) -> set[Path]:
        """Return the pictures, label files and folders that have changed since the last call."""
        with self._lock:
            changed = self._changed
            self._changed = set()
        return changed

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
            events = [each for each in kernel.read(timeout=0) if each.mask != flags.ATTRIB | flags.ISDIR]
            for event in events:
                self._on_event(event.wd, event.name, event.mask)
            self._follow_folders(kernel, events)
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
        is_partial = _PARTIAL_PICTURE.search(name) is not None and not name.lower().endswith(LABEL_FILES)
        is_written = mask & flags.MODIFY and (is_partial or name.lower().endswith(PICTURES))
        counts = is_visible(name) and (is_picture(name) or name.lower().endswith(LABEL_FILES))
        if not (is_partial or counts) or (mask & flags.MODIFY and not is_written):
            return
        if mask & flags.Q_OVERFLOW:
            self._open_pictures.clear()
        elif is_written or (is_partial and mask == flags.CREATE):  # on a slow link, its first block may take long
            self._open_pictures.add((watch, name))
        elif not mask & flags.ATTRIB:
            self._open_pictures.discard((watch, name))
        if counts and not is_written:
            self._note_change(watch, name, mask)
        now_s = time.monotonic()
        if now_s - self._last_s > SETTLE_S:
            self._first_s = now_s
        self._last_s = now_s
        may_go_on = now_s - self._first_s > QUICK_S or mask & flags.DELETE  # deleted pictures are often replaced
        self._pause_s = SETTLE_S if may_go_on else self._pause_s or QUICK_S
        self.count += 1

    def _note_change(self, watch: int, name: str, mask: int) -> None:
        with self._lock:
            is_one_file = (
                watch in self._watched and name and not mask & flags.ISDIR and len(self._changed) < _MOST_NAMES
            )
            self._changed.add(Path(self._watched[watch], name) if is_one_file else self._folder)

    def _follow_folders(self, kernel: INotify, events: Sequence[Any]) -> None:
        """Watch the folders that are new. One that has moved takes its watches along, under other paths."""
        of_folders = [each for each in events if each.mask & flags.ISDIR and _is_watched(each.name)]
        if any(each.mask & flags.Q_OVERFLOW for each in events) or any(
            ~each.mask & flags.CREATE for each in of_folders
        ):
            self._add_watches(kernel)
            return
        for event in of_folders:
            if event.wd in self._watched:
                self._watch_below(kernel, str(Path(self._watched[event.wd], event.name)), self._watched)

    def _add_watches(self, kernel: INotify) -> None:
        watches: dict[int, str] = {}
        self._watch_below(kernel, os.fspath(self._folder), watches)
        self._watched = watches

    def _watch_below(self, kernel: INotify, top: str, watches: dict[int, str]) -> None:
        mask = flags.CREATE | flags.MODIFY | flags.CLOSE_WRITE | flags.MOVED_FROM | flags.MOVED_TO | flags.DELETE
        mask |= flags.ATTRIB  # it changes a picture's stamp
        folders = deque([top])
        while folders and len(watches) < MOST_FOLDERS:
            folder = folders.popleft()
            with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                watch = kernel.add_watch(folder, mask | flags.ONLYDIR)
                if watch not in watches:  # links may form a loop
                    watches[watch] = folder
                    folders += _subfolders(folder)


def _subfolders(folder: str) -> list[str]:
    with suppress(OSError), os.scandir(folder) as entries:
        return [entry.path for entry in entries if entry.is_dir() and _is_watched(entry.name)]
    return []


def _is_watched(folder: str) -> bool:
    return is_visible(folder) and not is_unlabelled(folder)
