"""One camera of the device: its source, its latest frame, and the answers of its regions."""

import time
from collections.abc import Callable
from contextlib import ExitStack
from math import inf
from pathlib import Path
from typing import Final

from PIL import Image

from bitfleet.edge.camera.frames import IS_OLD, Scale, at_full_size, jpeg_of
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.pace import Pace
from bitfleet.edge.camera.sources.choose import source_of
from bitfleet.edge.camera.sources.feed import Feed
from bitfleet.edge.camera.visits import Answer
from bitfleet.edge.camera.watching import Watcher, cut
from bitfleet.edge.settings.camera import CameraConfig

VISIT_GAP_S: Final = 30.0
"""From a folder or topic, a picture after a pause this long begins a new visit."""
PICTURE_SIDE: Final = 480
BLANK: Final = "the picture is blank: the lens may be covered, there is no light, or the stream has lost its camera"
REST_S: Final = 10.0
"""A sensor is closed during a pause this long. To save energy, a camera looks at a still scene only this often."""
STILL_S: Final = 60.0
"""A scene is still once nothing has changed for this long."""
ALONE_S: Final = 3.0
"""Frames that a budget keeps further apart than this are not averaged."""
CURRENT_S: Final = 150.0
"""An answer is withdrawn once the budget has delayed the next look by this long."""
_NEVER_S: Final = float("-inf")


class View:
    """Reads its source until `close`. Raises DataError if the settings are unusable.

    Attributes:
        frame: the latest picture, reduced to what the regions need; None while there is none.
        visit: increases when a picture begins a new visit, which those of a continuous source never do.
        saves_energy: whether a still scene is looked at less often.
        has_turn: whether the budget allows a look.
        seen_at_s: when `frame` was handled.
    """

    def __init__(
        self,
        name: str,
        config: CameraConfig,
        learner: Learner,
        pace: Pace,
        *,
        once: bool = False,
        wake: Callable[[], object] = bool,
        memory: Path | None = None,
        scale: Scale | None = None,
    ) -> None:
        self.name = name
        self.config = config
        self._learner = learner
        self._feed = Feed(source_of(config, memory), config.every_s, wake, pace.polling_pause_s, scale)
        if self._feed.is_continuous and not once:
            self._feed.rest()
        self._pace = pace
        self.has_turn = True
        self.seen_at_s = 0.0
        self._is_open = False
        self._was_paced = False
        self._arrivals = 0
        self.watcher = Watcher(learner, {}, pace.demand, is_continuous=self._feed.is_continuous and not once)
        self.saves_energy = False
        self.frame: Image.Image | None = None
        self.visit = 0
        self._due_s = 0.0
        self._new_at_s = _NEVER_S
        self._is_fresh = False
        self._running = ExitStack()
        self._running.enter_context(self._feed.running())

    def close(self) -> None:
        self._running.close()

    def take_sensor_j(self) -> float:
        """Return what the sensor has drawn since the last call."""
        return self._feed.sensor.take_j()

    @property
    def warm_up_j(self) -> float:
        """What the sensor draws for a look, if it is closed between looks."""
        return self._feed.sensor.watts * self._feed.warm_up_s

    def step(self, within_s: float) -> bool:
        """Handle the next frame, if it is due and arrives in time. Returns whether it did more than wait."""
        self._is_fresh = self._is_fresh and not self._has_answered
        self._feed.is_paced = self._pace.is_paced
        self._was_paced |= self._pace.is_paced
        was_looking = self._step_stream(within_s) if self._feed.is_continuous else self._step_pictures(within_s)
        if self._pace.is_paced:
            self.watcher.reclassify()
        return was_looking

    @property
    def _may_look(self) -> bool:
        return self.has_turn or not self._pace.is_paced

    def _step_stream(self, within_s: float) -> bool:
        feed = self._feed
        was_open = self._is_open
        left_s = self._due_s - time.monotonic()
        if not self._is_open and left_s <= 0 and self._may_look:
            self._is_open = True
            feed.resume()
        if self._is_open and feed.is_resting:  # it has closed itself, after one frame or a failure
            self._is_open = False
            self.has_turn = False
            self._due_s = time.monotonic() + self.config.every_s
            self._take(0.0)
        elif not self._is_open or feed.is_paced:
            time.sleep(within_s)
        elif left_s > 0:
            time.sleep(min(left_s, within_s))
        else:
            self._take(within_s)
        if feed.problem and self.frame is not None:
            self.frame = self.watcher.last_seen = None
            self.watcher.forget()
        return was_open or self._is_open or self._pace.has_new_looks

    def _step_pictures(self, within_s: float) -> bool:
        if not self._may_look:
            time.sleep(within_s)
            return False
        was_looking = self._take(within_s)
        if self.frame is not None:
            was_looking |= self.watcher.catch_up(self.frame, time.monotonic())
        self.has_turn = not was_looking
        return was_looking

    def _take(self, within_s: float) -> bool:
        frame = self._feed.next_picture(within_s, self.watcher.least_size)
        if frame is None:
            return False
        now_s = time.monotonic()
        is_alone = self._was_paced and now_s - self.seen_at_s > ALONE_S
        stands_for = self._frames_since_look(now_s) if self._was_paced else 1.0
        self._is_fresh = not frame.info.get(IS_OLD)
        if self._is_fresh and not self._feed.is_continuous:
            arrived_s = self._feed.last_frame_s if self._was_paced else now_s
            self.visit += arrived_s - self._new_at_s > VISIT_GAP_S
            self._new_at_s = arrived_s
        self.frame = frame
        self.seen_at_s = now_s
        self.has_turn = False
        self._was_paced = False
        self._arrivals = self._feed.arrivals
        self._pace.looks += 1
        self.watcher.see(frame, now_s, stands_for, is_alone=is_alone)
        if self._feed.is_continuous:
            self._due_s = now_s + self.config.every_s
            self._rest(now_s)
        return True

    def _frames_since_look(self, now_s: float) -> float:
        """Return how many frames a camera without a budget would have handled."""
        if not self._feed.is_continuous:
            return max(1, self._feed.arrivals - self._arrivals)
        return 1.0 if self.frame is None else max(1.0, (now_s - self.seen_at_s) / self.config.every_s)

    def _rest(self, now_s: float) -> None:
        """Close the source if the next frame is needed late enough."""
        pause_s = self.config.every_s
        is_still = all(now_s - each.changed_at_s >= STILL_S for each in self.watcher.regions.values())
        if self.saves_energy and is_still:
            pause_s = max(pause_s, REST_S)
        if pause_s >= REST_S and (self.saves_energy or self._feed.is_sensor):
            self._due_s = now_s + pause_s - self._feed.warm_up_s
            self._is_open = False
            self._feed.rest()

    @property
    def is_resting(self) -> bool:
        """Whether no step is needed before `next_step_s`, unless `wake` is called."""
        if self._pace.is_paced:
            return True
        return not self._is_open if self._feed.is_continuous else self._pace.credit is not None

    @property
    def next_step_s(self) -> float:
        if self._feed.is_paced != self._pace.is_paced:  # or a stream would stay open while the loop dozes
            return -inf
        if self._feed.is_continuous:
            has_work = not self._is_open
        else:
            has_work = self._feed.has_picture or (self.frame is not None and self.watcher.is_outdated)
        if not has_work:
            return inf
        return self._due_s if self._may_look else max(self._due_s, self._pace.due_s)

    def look_once(self, within_s: float) -> bool:
        """Wait for a frame, close the source, and classify the frame. Returns whether that is done, or has failed."""
        frame = self._feed.next_picture(within_s, self.watcher.least_size)
        if frame is None:
            return self._feed.has_failed
        self.close()
        self.frame = frame
        self._is_fresh = True
        self._pace.looks += 1
        self._new_at_s = now_s = time.monotonic()
        for region in self.watcher.regions.values():
            region.keeper.resume(now_s)
        self.watcher.see(frame, now_s)
        return True

    @property
    def answers(self) -> dict[str, Answer | None]:
        answers = self.watcher.answers
        is_unknown = self._feed.problem or self._learner.model is None or self._is_behind
        return dict.fromkeys(answers) if is_unknown else answers

    @property
    def _is_behind(self) -> bool:
        """Whether the budget has held up a look, so that the last answers may no longer be true."""
        if not self._was_paced:
            return False
        if self._feed.is_continuous:
            return time.monotonic() - self.seen_at_s > self.config.every_s + CURRENT_S
        return self._pace.is_stopped or (self._feed.has_picture and not self._may_look)

    @property
    def _has_answered(self) -> bool:
        return any(self.answers.values()) and not any(each.is_outdated for each in self.watcher.regions.values())

    def is_old(self, now_s: float) -> bool:
        """Whether the answers come from a picture that has been answered before, or that arrived long ago."""
        return not (self._feed.is_continuous or (self._is_fresh and now_s - self._new_at_s <= VISIT_GAP_S))

    def jpeg_of(self, region: str) -> bytes:
        """Return what a region shows now, undistorted. Empty if there is no frame."""
        if self.frame is None:
            return b""
        frame = at_full_size(self.frame)
        left, top, right, bottom = box = self.watcher.regions[region].region.box
        width = (right - left) * frame.width
        height = (bottom - top) * frame.height
        scale = min(1.0, PICTURE_SIDE / max(width, height))
        size = max(1, round(scale * width)), max(1, round(scale * height))
        return jpeg_of(cut(frame, box, size), quality=85)

    @property
    def fault(self) -> str:
        """The problem that the aggregator may see. A blank picture is none, since it can mean that a light is off."""
        return self._named(self._feed.problem) or self.watcher.problem

    @property
    def problems(self) -> list[str]:
        is_blank = self.watcher.is_blank and not self._feed.problem
        return [self._named(BLANK if is_blank else self._feed.problem), self.watcher.problem]

    def _named(self, problem: str) -> str:
        return f"{self.name}: {problem}" if self.name and problem else problem
