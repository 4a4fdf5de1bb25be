"""Watches the picture folder. The kernel reports changes, except on shares, so agents also scan on a timer."""

import errno
import logging
import os
import re
import select
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from math import ceil, inf
from pathlib import Path
from typing import Any, Final

from bitfleet.common.memory import release_memory
from bitfleet.common.number_formats import plural
from bitfleet.common.spelling import spell
from bitfleet.datasets.class_folders import (
    LABEL_FILES,
    PICTURES,
    is_picture,
    is_unlabelled,
    is_visible,
)
from bitfleet.edge.agent import scan_pace
from bitfleet.edge.agent.context import AgentContext
from bitfleet.edge.agent.pictures import OwnPictures, Scan
from bitfleet.edge.agent.scan_pace import SETTLE_S, UNSETTLED_S, Outcome, Pace
from bitfleet.edge.camera import status

try:
    from inotify_simple import INotify, flags
except ImportError:  # only Linux has it
    INotify = None

log = logging.getLogger(__name__)

QUICK_S: Final = 0.1
"""A change that is over within this time is reported after as long again."""
STALLED_S: Final = 30.0
"""The same while a picture is open for writing."""
MOST_FOLDERS: Final = 2000
"""Small boards allow 8,192 watches for all programs together. Scans find the changes in further folders."""
CAMERA_EVERY_S: Final = 1.0
NOT_RUNNING: Final = f"'{spell('camera')}' is not running"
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


class FolderWatch:
    """Recounts and announces the device's pictures when they change. Runs in the agent's thread."""

    def __init__(
        self, context: AgentContext, pictures: OwnPictures, monotonic: Callable[[], float], *, once: bool = False
    ) -> None:
        self.saves_energy = False
        self._camera_may_exit = once
        self._context = context
        self._device = context.device
        self._pictures = pictures
        self._monotonic = monotonic
        self._pace = scan_pace.after_pause(Pace(inf), monotonic())
        self._began_s = monotonic()
        self._measured = pictures.measured
        self._unsettled: tuple[bytes, float] | None = None
        """A state that was found but not announced yet, and when changes began."""
        self._camera_due_s = self._camera_heard_s = monotonic()
        self._camera_written_at = 0.0
        self._events: FolderEvents | None = None
        self._settled_events: int | None = None
        """The number of events when they last stopped, if no scan has begun since."""
        self._scanned_events: int | None = None
        """The number of events that the latest scan covers, if it began after they had stopped."""
        self._fleet_classes = pictures.fleet_classes
        self._has_asked_for_timing = False
        self._changed: set[Path] | None = None
        """The pictures that events have named, if an update is due."""

    @contextmanager
    def listening(self) -> Iterator[None]:
        """During the block, scan as soon as the file system reports a change."""
        with ExitStack() as stack:
            if (data := self._device.config.data) is not None:
                self._events = FolderEvents(data, lambda count: self._context.post(partial(self._on_events, count)))
                stack.callback(self._events.close)
                self._events.start()
            yield

    def _on_events(self, count: int) -> None:
        """Look at the changed pictures immediately. Any other change takes a scan, for which time must be left."""
        changed = self._events.take_changes() if self._events else set()
        if self._pictures.camera is not None:  # it reports its labels
            return
        self._settled_events = count
        pictures = set(filter(self._pictures.can_update, changed))
        if pictures or (self._unsettled and not changed):
            self._changed = pictures.union(self._changed or ())
        if len(pictures) < len(changed):
            self._pace = scan_pace.after_event(self._pace, saves_energy=self.saves_energy)

    def look(self) -> None:
        """Start a scan if one is due, and act on its result or its absence."""
        if self._monotonic() >= self._camera_due_s:
            self._look_at_camera(self._monotonic())
        scan = self._pictures.scan
        now_s = self._monotonic()
        if scan is None:
            self._start_if_due(now_s)
        elif scan.done():
            if scan.exception() is not None:  # `take_scan` raises it
                self._pace = scan_pace.after_pause(self._pace, now_s)
            self._on_found(self._pictures.take_scan())
            if self._changed is not None or self._pace.due_s <= now_s:
                self._context.post(partial(self.look))
        elif self._measured != self._pictures.measured:
            self._measured = self._pictures.measured
            self._began_s = now_s
        elif scan_pace.hangs(self._pace, now_s - self._began_s) and self._pictures.keep_hanging():
            self._context.announce()

    def _start_if_due(self, now_s: float) -> None:
        if self._pictures.fleet_classes != self._fleet_classes:  # they decide how folders are read
            self._fleet_classes = self._pictures.fleet_classes
            self._pace = scan_pace.when_affordable(self._pace, saves_energy=self.saves_energy)
        if self._pictures.needs_first_timing and not self._has_asked_for_timing:
            self._has_asked_for_timing = True
            self._pace = replace(self._pace, due_s=-inf)
        if self._device.config.data is not None and now_s >= self._pace.due_s:
            self._start_scan(now_s)
        elif self._changed is not None:
            self._start(now_s, self._changed)

    def _start_scan(self, now_s: float) -> None:
        self._pace = scan_pace.during_scan(self._pace)
        self._start(now_s, None)

    def _start(self, now_s: float, changed: Collection[Path] | None) -> None:
        self._began_s = now_s
        self._measured = self._pictures.measured
        self._changed = None
        self._scanned_events = self._settled_events
        if not self._pace.has_event:  # otherwise the scan that waits needs it too
            self._settled_events = None
        self._pictures.start_scan(changed).add_done_callback(lambda _: self._context.post(partial(self.look)))

    def _look_at_camera(self, now_s: float) -> None:
        """Pass on the camera's status, and scan as soon as the owner has labelled pictures."""
        folder = self._device.config.state_dir
        before = self._pictures.camera
        camera = status.read(folder)
        written_at = status.written_at(folder)
        if camera is None and self._device.config.camera is not None:
            camera = status.Status("")
        if written_at != self._camera_written_at:
            self._camera_written_at = written_at
            self._camera_heard_s = now_s
        if camera and now_s - self._camera_heard_s > status.STALE_S and not self._camera_may_exit:
            camera = replace(camera, problem=NOT_RUNNING)
        if camera and (before is None or camera.label_changes != before.label_changes):
            self._pace = replace(self._pace, due_s=-inf)
        self._camera_due_s = now_s + CAMERA_EVERY_S
        self._context.reporter.unlabelled = camera.waiting if camera else 0
        if self._pictures.keep_camera(camera):
            self._context.announce()

    def _on_found(self, found: Scan) -> None:
        now_s = self._monotonic()
        was_unsettled = self._unsettled is not None
        is_settled = self._is_settled(found, now_s)
        is_new = self._pictures.is_new(found)
        if self._events is not None and is_settled and is_new and self._scanned_events is None:
            self._events.start()
        if is_settled and self._pictures.keep(found):
            has = plural(found.samples, "picture")
            log.info("device %s: has %s to learn from now", self._device.name, has)
            self._context.announce()
            if not found.is_update:
                release_memory()
        if not found.is_update:
            since_s = self._unsettled[1] if self._unsettled else None
            outcome = Outcome(found.took_s, is_new, bool(found.state), was_unsettled, since_s)
            self._pace = scan_pace.after_scan(self._pace, outcome, now_s, saves_energy=self.saves_energy)

    def _is_settled(self, found: Scan, now_s: float) -> bool:
        """A camera waits for a pause in labelling itself. Without events, a second scan has to find the same."""
        before, since_s = self._unsettled or (None, now_s)
        events = self._events
        has_stopped = found.state == before
        if events is not None:
            has_stopped = (has_stopped and not events.is_copying) or events.count == self._scanned_events
        is_settled = not self._pictures.is_new(found) or self._pictures.camera is not None
        is_settled = is_settled or has_stopped or now_s - since_s >= UNSETTLED_S
        self._unsettled = None if is_settled else (found.state, since_s)
        return is_settled
