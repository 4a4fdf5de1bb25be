"""Reads a source in its own thread, opens it again after a failure, and reports why frames are missing."""

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cache, partial, reduce
from queue import Empty, Full, Queue
from traceback import format_tb
from typing import Final, Self

from PIL import Image

from bitfleet.common.number_formats import span
from bitfleet.common.threads import running_thread
from bitfleet.datasets.fit import Size, turned_size
from bitfleet.edge.camera.connections import CameraError, LoginRejected
from bitfleet.edge.camera.frames import (
    CLOSING_S,
    FIRST_FRAME_S,
    FULL_SIZE,
    KEY_FRAMES,
    DamagedFrame,
    Frame,
    Patience,
    Scale,
    Source,
    at_full_size,
)

log = logging.getLogger(__name__)

SILENT_S: Final = 7.0
"""Silence for this long is reported, even if the source itself hangs. Slow sources get longer."""
FROZEN_S: Final = 60.0
"""A live sensor has noise. If the picture stays exactly the same for this long, something repeats an old one."""
RETRY_S: Final = (1.0, 2.0, 4.0, 8.0)
"""The pauses after consecutive failures. The last one repeats."""
REJECTED_S: Final = (300.0, 600.0, 1800.0)
"""The same after rejected logins. Common cameras lock an address out after five in half an hour."""
LONGEST_OPEN_S: Final = 120.0
"""Even a source that stays open is closed when a budget has allowed no look for this long, or it would overspend."""
QUEUED: Final = 8
"""Pictures from a source that is not continuous wait for their turn. With more, the source waits."""
DAMAGED_IN_A_ROW: Final = 3
"""This many damaged frames are reported as a problem."""
NO_INTACT: Final = "the camera sends no intact pictures"


class SensorEnergy:
    """Counts what a sensor draws while it is on, which processor time does not show. Thread-safe."""

    def __init__(self, watts: float) -> None:
        self.watts = watts
        self._lock = threading.Lock()
        self._is_on = False
        self._counted_at_s = 0.0
        self._joules = 0.0

    @contextmanager
    def switched_on(self) -> Iterator[None]:
        self._switch(is_on=True)
        try:
            yield
        finally:
            self._switch(is_on=False)

    def take_j(self) -> float:
        """Return the energy since the last call."""
        with self._lock:
            self._count()
            joules = self._joules
            self._joules = 0.0
            return joules

    def _switch(self, *, is_on: bool) -> None:
        with self._lock:
            self._count()
            self._is_on = is_on

    def _count(self) -> None:
        now_s = time.monotonic()
        if self._is_on:
            self._joules += self.watts * (now_s - self._counted_at_s)
        self._counted_at_s = now_s


class Feed:
    """The frames of a source. From a continuous source, only the newest is kept.

    Attributes:
        is_paced: whether only the newest picture of any source is kept, and a continuous one is closed after a frame.
        arrivals: how many frames the source has sent.
        sensor: the energy that the source has drawn while it was open.

    Args:
        wake: called when a picture waits that is not part of a running stream, or the source has been closed.
        polling_pause_s: the pause after a search for pictures that took this much processor time.
    """

    def __init__(
        self,
        source: Source,
        every_s: float,
        wake: Callable[[], object] = bool,
        polling_pause_s: Callable[[float], float] = lambda _: 0.0,
        scale: Scale | None = None,
    ) -> None:
        self._scale = scale or Scale()
        self._wake = wake
        self._polling_pause_s = polling_pause_s
        self._polled_cpu_s = 0.0
        self.is_paced = False
        self.arrivals = 0
        self._wanted = threading.Event()
        self._wanted.set()
        self.is_continuous = source.is_continuous
        self._source = source
        self._every_s = every_s
        self._frames: Queue[Frame] = Queue(1 if source.is_continuous else QUEUED)
        self.is_sensor = source.is_sensor
        self._is_kept_open = False
        self.sensor = SensorEnergy(source.sensor_w)
        self._stopping = threading.Event()
        self._resumed_s = float("-inf")
        self._failure = ""
        self._damage = ""
        self._damaged = 0
        self._heard_s = self.last_frame_s = time.monotonic()
        self._patience = Patience()
        self._repeats = _Repeats(max(FROZEN_S, 2 * every_s))

    @contextmanager
    def running(self) -> Iterator[Self]:
        wait_s = 1.0 + CLOSING_S * self._source.stays_open()  # it may hang in a driver
        with running_thread("camera", self._run, self._stopping, self._wanted, wait_s=wait_s):
            yield self

    @property
    def warm_up_s(self) -> float:
        """How long a usable frame takes after `resume`."""
        return 0.0 if self._is_kept_open else self._source.warm_up_s

    def rest(self) -> None:
        """Take no frames until `resume`, and close the source unless it stays open."""
        self._wanted.clear()
        self._discard()

    def resume(self) -> None:
        self._discard()
        self._resumed_s = time.monotonic()
        self._wanted.set()

    @property
    def is_resting(self) -> bool:
        return not self._wanted.is_set()

    @property
    def has_picture(self) -> bool:
        return not self._frames.empty()

    @property
    def has_failed(self) -> bool:
        """Whether the source has ended with an error. Otherwise it may only be slow."""
        return bool(self._failure)

    @property
    def problem(self) -> str:
        """Why there are no frames, or an empty string. A feed that was closed has none unless it had failed."""
        if self._stopping.is_set():
            return self._failure
        now_s = time.monotonic()
        silent_s = self._patience.usual_s(max(SILENT_S, self._every_s))
        if self._failure:
            return self._failure
        if not self.is_resting and now_s - max(self._heard_s, self._resumed_s) > silent_s:
            return "the camera does not respond"
        if self._damaged >= DAMAGED_IN_A_ROW:
            return f"the camera sends damaged pictures ({self._damage})"
        if self._repeats.is_frozen:
            return "the picture is frozen: it has been exactly the same for a minute or more"
        is_overdue = self.is_continuous and now_s - max(self.last_frame_s, self._resumed_s) > silent_s + self._every_s
        return NO_INTACT if is_overdue and not self.is_resting else ""

    def next_picture(self, within_s: float, least_size: Size | None = None) -> Image.Image | None:
        """Return the next intact picture, or None if there is none in time. See also `IS_OLD`.

        The picture may be reduced as far as it keeps `least_size`. `at_full_size` undoes that.
        """
        while self.is_paced and self._frames.qsize() > 1:
            self._discard()
        try:
            frame = self._frames.get(timeout=within_s)
            picture = self._upright(frame, least_size)
        except Empty:
            return None
        except DamagedFrame as error:
            self._damage = str(error)
            self._damaged += 1
            return None
        self._damaged = 0
        if least_size:
            picture.info[FULL_SIZE] = cache(partial(self._in_full, frame))
        if self.is_continuous:
            self._repeats.see(picture, time.monotonic())
        return None if self._repeats.is_frozen else picture

    def _upright(self, frame: Frame, least_size: Size | None) -> Image.Image:
        turns = self._source.turns
        picture = frame(reduce(turned_size, turns, least_size)) if least_size else frame()
        return reduce(Image.Image.transpose, turns, self._scale.to_rgb(picture))

    def _in_full(self, frame: Frame) -> Image.Image | None:
        try:
            return self._upright(frame, None)
        except DamagedFrame:  # it may have too many pixels
            return None

    def _run(self) -> None:
        failures = rejections = 0
        while not self._stopping.is_set() and self._wanted.wait() and not self._stopping.is_set():
            began_s = time.monotonic()
            pause_s = 0.0
            was_idle = False
            try:
                was_idle = self._read()
            except LoginRejected as error:
                rejections = 0 if self.last_frame_s > began_s else rejections
                pause_s = REJECTED_S[min(rejections, len(REJECTED_S) - 1)]
                rejections += 1
                self._failure = f"{error}; the next try is after {span(pause_s)} or a restart"
            except CameraError as error:
                self._failure = str(error)
            except Exception as error:  # noqa: BLE001 (its text may quote a password, so only its place is logged)
                if not self._failure:
                    log.error("unexpected error while reading the camera:\n%s", "".join(format_tb(error.__traceback__)))  # noqa: TRY400
                self._failure = f"cannot read the camera: {type(error).__name__}"
            self._is_kept_open = False
            if self._takes_one and not was_idle:  # otherwise a look may have begun while the source was closing
                self._wanted.clear()
            was_closed = (was_idle or self.is_resting) and not self._failure
            self._wake()
            if was_closed:
                continue
            failures = 0 if self._heard_s - began_s > RETRY_S[-1] else failures
            self._stopping.wait(pause_s or RETRY_S[min(failures, len(RETRY_S) - 1)])
            failures += 1

    @property
    def _takes_one(self) -> bool:
        return self.is_paced and self.is_continuous

    def _read(self) -> bool:
        """Return whether the source was closed because no frame was wanted."""
        opened_s = time.monotonic()
        longest_s = FIRST_FRAME_S + self._every_s
        self._patience.start()
        self._is_kept_open = self._source.stays_open()
        with self.sensor.switched_on(), closing(self._source.frames()) as frames:
            for frame in frames:
                if self._stopping.is_set() or (self.is_resting and not self._stays_open()):
                    return True
                if self.is_resting:
                    self._patience.start()
                    continue
                self._heard_s = time.monotonic()
                self._patience.stop()
                if frame is not None or not self.is_continuous:
                    self._failure = ""
                if frame is not None:
                    self.last_frame_s = self._heard_s
                    self._put(frame)
                    if self._takes_one and not self._is_kept_open:
                        return False
                    if self._takes_one:
                        self._wanted.clear()
                        self._wake()
                elif self._takes_one and self._heard_s - max(opened_s, self.last_frame_s) > longest_s:
                    raise CameraError(NO_INTACT)
                elif self._source.is_polled:
                    self._pay_for_polling()
                self._patience.start()
        return False

    def _stays_open(self) -> bool:
        is_held_back = self.is_paced and time.monotonic() - self.last_frame_s > LONGEST_OPEN_S
        return self._is_kept_open and not is_held_back

    def _pay_for_polling(self) -> None:
        began_s = time.monotonic()
        cpu_s = time.thread_time() - self._polled_cpu_s
        while (left_s := began_s + self._polling_pause_s(cpu_s) - time.monotonic()) > 0:
            if self._stopping.wait(min(left_s, SILENT_S / 2)):
                return
            self._heard_s = time.monotonic()
        self._polled_cpu_s = time.thread_time()

    def _put(self, frame: Frame) -> None:
        self.arrivals += 1
        while not self._stopping.is_set():
            replaces = self.is_continuous or self.is_paced
            is_first = not self.has_picture
            try:
                self._frames.put(frame, block=not replaces, timeout=0.5)
            except Full:
                self._heard_s = time.monotonic()
                if replaces:
                    self._discard()
            else:
                if is_first and not self.is_continuous:
                    self._wake()
                return

    def _discard(self) -> None:
        try:
            self._frames.get_nowait()
        except Empty:
            return


class _Repeats:
    """Notices when all pictures are exactly the same."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._first: Image.Image | None = None
        self._since_s = 0.0
        self._key_frames = None
        self.is_frozen = False

    def see(self, picture: Image.Image, now_s: float) -> None:
        key_frames = picture.info.get(KEY_FRAMES)
        if self._is_new(picture, now_s):
            self._first = picture
            self._since_s = now_s
            self._key_frames = key_frames
            self.is_frozen = False
        elif key_frames is None or key_frames != self._key_frames:  # between key frames, encoders leave out the noise
            self.is_frozen = now_s - self._since_s >= self._limit_s

    def _is_new(self, picture: Image.Image, now_s: float) -> bool:
        """Reducing can average a sensor's noise away, so the full pictures decide before one counts as frozen."""
        if self._first is None or picture.tobytes() != self._first.tobytes():
            return True
        is_due = not self.is_frozen and now_s - self._since_s >= self._limit_s
        return is_due and at_full_size(picture).tobytes() != at_full_size(self._first).tobytes()
