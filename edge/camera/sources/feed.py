"""Reads a source in its own thread, opens it again after a failure, and reports why frames are missing."""

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from queue import Empty, Full, Queue
from traceback import format_tb
from typing import Final, Self

from PIL import Image

from edge.camera.sources.frames import CameraError, DamagedFrame, Frame, Source

log = logging.getLogger(__name__)

SILENT_S: Final = 7.0
"""Silence for this long is reported, even if the source itself hangs."""
RETRY_S: Final = (1.0, 2.0, 4.0, 8.0)
"""The pauses after consecutive failures. The last one repeats."""
QUEUED: Final = 8
"""Pictures from a source that is not continuous wait for their turn. With more, the source waits."""
DAMAGED_IN_A_ROW: Final = 3
"""This many damaged frames are reported as a problem."""


class Feed:
    """The frames of a source. From a continuous source, only the newest is kept."""

    def __init__(self, source: Source, every_s: float) -> None:
        self.is_continuous = source.is_continuous
        self._source, self._every_s = source, every_s
        self._frames: Queue[Frame] = Queue(1 if source.is_continuous else QUEUED)
        self._stopping = threading.Event()
        self._failure, self._damage, self._damaged = "", "", 0
        self._heard_s = self._last_frame_s = time.monotonic()

    @contextmanager
    def running(self) -> Iterator[Self]:
        thread = threading.Thread(target=self._run, name="camera", daemon=True)  # it may hang in a driver
        thread.start()
        try:
            yield self
        finally:
            self._stopping.set()
            thread.join(1.0)

    @property
    def problem(self) -> str:
        """Why there are no frames, or an empty string."""
        now_s = time.monotonic()
        if self._failure:
            return self._failure
        if now_s - self._heard_s > SILENT_S:
            return "the camera does not respond"
        if self._damaged >= DAMAGED_IN_A_ROW:
            return f"the camera sends damaged pictures ({self._damage})"
        is_overdue = self.is_continuous and now_s - self._last_frame_s > SILENT_S + self._every_s
        return "the camera sends no intact pictures" if is_overdue else ""

    def next_picture(self, within_s: float) -> Image.Image | None:
        """Return the next intact picture, or None if there is none in time."""
        try:
            picture = self._frames.get(timeout=within_s)()
        except Empty:
            return None
        except DamagedFrame as error:
            self._damage, self._damaged = str(error), self._damaged + 1
            return None
        self._damaged = 0
        return picture

    def _run(self) -> None:
        failures = 0
        while not self._stopping.is_set():
            began_s = time.monotonic()
            try:
                self._read()
            except CameraError as error:
                self._failure = str(error)
            except Exception as error:  # noqa: BLE001 (its text may quote a password, so only its place is logged)
                if not self._failure:
                    log.error("unexpected error while reading the camera:\n%s", "".join(format_tb(error.__traceback__)))  # noqa: TRY400
                self._failure = f"cannot read the camera: {type(error).__name__}"
            failures = 0 if self._heard_s - began_s > RETRY_S[-1] else failures
            self._stopping.wait(RETRY_S[min(failures, len(RETRY_S) - 1)])
            failures += 1

    def _read(self) -> None:
        with closing(self._source.frames()) as frames:
            for frame in frames:
                if self._stopping.is_set():
                    return
                self._heard_s = time.monotonic()
                if frame is not None:
                    self._last_frame_s = self._heard_s
                    self._put(frame)
                if frame is not None or not self.is_continuous:
                    self._failure = ""

    def _put(self, frame: Frame) -> None:
        while not self._stopping.is_set():
            try:
                return self._frames.put(frame, block=not self.is_continuous, timeout=0.5)
            except Full:
                self._heard_s = time.monotonic()
                if self.is_continuous:
                    self._discard()
        return None

    def _discard(self) -> None:
        try:
            self._frames.get_nowait()
        except Empty:
            return
