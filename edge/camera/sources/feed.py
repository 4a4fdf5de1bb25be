"""Reads a source in its own thread, opens it again after a failure, and reports why frames are missing."""

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from queue import Empty, Full, Queue
from traceback import format_tb
from typing import Final, Self
from zlib import crc32

from PIL import Image

from edge.camera.reasons import CameraError, LoginRejected
from edge.camera.sources.frames import KEY_FRAMES, DamagedFrame, Frame, Patience, Source

log = logging.getLogger(__name__)

SILENT_S: Final = 7.0
"""Silence for this long is reported, even if the source itself hangs. Slow sources get longer."""
FROZEN_S: Final = 60.0
"""A live sensor has noise. If the picture stays exactly the same for this long, something repeats an old one."""
RETRY_S: Final = (1.0, 2.0, 4.0, 8.0)
"""The pauses after consecutive failures. The last one repeats."""
REJECTED_S: Final = (300.0, 600.0, 1800.0)
"""The same after rejected logins. Common cameras lock an address out after five in half an hour."""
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
        self.is_sensor = source.is_sensor
        self._stopping = threading.Event()
        self._opens_at_s = float("-inf")
        self._failure, self._damage, self._damaged = "", "", 0
        self._heard_s = self._last_frame_s = time.monotonic()
        self._patience, self._repeats = Patience(), _Repeats(max(FROZEN_S, 2 * every_s))

    @contextmanager
    def running(self) -> Iterator[Self]:
        thread = threading.Thread(target=self._run, name="camera", daemon=True)  # it may hang in a driver
        thread.start()
        try:
            yield self
        finally:
            self._stopping.set()
            thread.join(1.0)

    def rest(self, until_s: float) -> None:
        """Close the source, and open it again at this monotonic time. Frames from before then are dropped."""
        self._opens_at_s = until_s
        self._discard()

    @property
    def has_failed(self) -> bool:
        """Whether the source has ended with an error. Otherwise it may only be slow."""
        return bool(self._failure)

    @property
    def problem(self) -> str:
        """Why there are no frames, or an empty string. A feed that was closed has none unless it had failed."""
        if self._stopping.is_set():
            return self._failure
        now_s, silent_s = time.monotonic(), self._patience.usual_s(max(SILENT_S, self._every_s))
        if self._failure:
            return self._failure
        if now_s - max(self._heard_s, self._opens_at_s) > silent_s:
            return "the camera does not respond"
        if self._damaged >= DAMAGED_IN_A_ROW:
            return f"the camera sends damaged pictures ({self._damage})"
        if self._repeats.is_frozen:
            return "the picture is frozen: it has been exactly the same for a minute or more"
        is_overdue = self.is_continuous and now_s - max(self._last_frame_s, self._opens_at_s) > silent_s + self._every_s
        return "the camera sends no intact pictures" if is_overdue else ""

    def next_picture(self, within_s: float) -> Image.Image | None:
        """Return the next intact picture, or None if there is none in time. See also `IS_OLD`."""
        try:
            picture = self._frames.get(timeout=within_s)()
        except Empty:
            return None
        except DamagedFrame as error:
            self._damage, self._damaged = str(error), self._damaged + 1
            return None
        self._damaged = 0
        if self.is_continuous:
            self._repeats.see(picture, time.monotonic())
        for turn in self._source.turns:
            picture = picture.transpose(turn)
        return None if self._repeats.is_frozen else picture

    def _run(self) -> None:
        failures = rejections = 0
        while not self._stopping.is_set():
            began_s, pause_s = time.monotonic(), 0.0
            try:
                self._read()
            except LoginRejected as error:
                rejections = 0 if self._last_frame_s > began_s else rejections
                pause_s, rejections = REJECTED_S[min(rejections, len(REJECTED_S) - 1)], rejections + 1
                self._failure = f"{error}; the next try is after {pause_s / 60:.0f} minutes or a restart"
            except CameraError as error:
                self._failure = str(error)
            except Exception as error:  # noqa: BLE001 (its text may quote a password, so only its place is logged)
                if not self._failure:
                    log.error("unexpected error while reading the camera:\n%s", "".join(format_tb(error.__traceback__)))  # noqa: TRY400
                self._failure = f"cannot read the camera: {type(error).__name__}"
            if self._is_resting:
                self._discard()
                self._stopping.wait(max(pause_s, self._opens_at_s - time.monotonic()))
                continue
            failures = 0 if self._heard_s - began_s > RETRY_S[-1] else failures
            self._stopping.wait(pause_s or RETRY_S[min(failures, len(RETRY_S) - 1)])
            failures += 1

    @property
    def _is_resting(self) -> bool:
        return time.monotonic() < self._opens_at_s

    def _read(self) -> None:
        self._patience.start()
        with closing(self._source.frames()) as frames:
            for frame in frames:
                if self._stopping.is_set() or self._is_resting:
                    return
                self._heard_s = time.monotonic()
                self._patience.stop()
                if frame is not None:
                    self._last_frame_s = self._heard_s
                    self._put(frame)
                if frame is not None or not self.is_continuous:
                    self._failure = ""
                self._patience.start()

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


class _Repeats:
    """Notices when all pictures are exactly the same."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s, self._checksum, self._since_s, self._key_frames = limit_s, -1, 0.0, None
        self.is_frozen = False

    def see(self, picture: Image.Image, now_s: float) -> None:
        checksum, key_frames = crc32(picture.tobytes()), picture.info.get(KEY_FRAMES)
        if checksum != self._checksum:
            self._checksum, self._since_s, self._key_frames, self.is_frozen = checksum, now_s, key_frames, False
        elif key_frames is None or key_frames != self._key_frames:  # between key frames, encoders leave out the noise
            self.is_frozen = now_s - self._since_s >= self._limit_s
