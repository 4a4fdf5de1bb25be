"""The running camera. One thread handles frames and learns; the page's threads read its results and give it work."""

import logging
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Final, Self

from PIL import Image

from edge.camera import status
from edge.camera.choices import Choices
from edge.camera.learning import Learner
from edge.camera.library import NoSpace, Picture
from edge.camera.outputs.actions import Action, why_never
from edge.camera.outputs.home_assistant import HomeAssistant
from edge.camera.outputs.states import State, advanced
from edge.camera.sources.feed import Feed
from edge.camera.watching import Watcher
from edge.machine.waiting import Watchdog
from protocol.classifier.confidence import UNKNOWN

log = logging.getLogger(__name__)

TICK_S: Final = 0.25
"""The longest wait for a frame, and the longest time spent learning before the next one."""
KEEP_WITHIN_S: Final = 30.0
QUIET_S: Final = 2.0
"""The agent hears of new labels after this long without another one."""


class Camera:
    """Call `run` inside `connected`. `on_change` is called with each new state of a region.

    Attributes:
        frame: the latest picture; None while there is none.
        states: the state of each region.
    """

    def __init__(
        self, device: str, feed: Feed, learner: Learner, choices: Choices, on_change: Callable[[State], None]
    ) -> None:
        self.device, self.learner, self.choices = device, learner, choices
        self._feed, self._on_change = feed, on_change
        self._watcher = Watcher(learner, choices.config.region, is_continuous=feed.is_continuous)
        self.pace = self._watcher.pace
        self._actions = [Action(rule, device) for rule in choices.config.when]
        self._keep_requests: SimpleQueue[Future[list[Picture]]] = SimpleQueue()
        self._frame_at_s = 0.0
        self.home_assistant: HomeAssistant | None = None
        self.frame: Image.Image | None = None
        self.states: dict[str, State] = {}

    @contextmanager
    def connected(self) -> Iterator[Self]:
        try:
            with self._feed.running():
                yield self
        finally:
            self._connect("")

    @property
    def problems(self) -> list[str]:
        """What the owner should know, most important first."""
        outputs = [self.home_assistant, *self._actions]
        found = [self._feed.problem, self.learner.problem, self._watcher.problem, self.pace.note]
        found += [output.problem for output in outputs if output]
        if self.learner.classes:
            config, answers = self.choices.config, (*self.learner.classes, UNKNOWN)
            found += [why_never(rule, answers, config.region, self.learner.names) for rule in config.when]
        return list(filter(None, found))

    def keep_now(self) -> list[Picture]:
        """Keep the current picture of each region. For other threads. Raises NoSpace or TimeoutError."""
        request = Future[list[Picture]]()
        self._keep_requests.put(request)
        return request.result(KEEP_WITHIN_S)

    def run(self, stopping: threading.Event, reporter: "StatusReporter") -> None:
        watchdog, is_busy = Watchdog(), True
        while not stopping.is_set():
            self._handle_frame(0.0 if is_busy else TICK_S)
            end_s = time.monotonic() + TICK_S
            while (is_busy := self.learner.step(time.monotonic())) and time.monotonic() < end_s:
                pass
            self._apply_choices()
            self._publish(time.monotonic())
            reporter.report(self, time.monotonic())
            watchdog.feed()

    def _handle_frame(self, within_s: float) -> None:
        if (left_s := self._frame_at_s - time.monotonic()) > 0:
            time.sleep(min(left_s, within_s))
        elif (frame := self._feed.next_picture(within_s)) is not None:
            now_s = time.monotonic()
            self.frame, self._frame_at_s = frame, now_s + self._feed.is_continuous * self.choices.config.every_s
            self._watcher.see(frame, now_s)
        if self._feed.problem and self._feed.is_continuous and self.frame is not None:
            self.frame = None
            self._watcher.forget()

    def _apply_choices(self) -> None:
        self._watcher.set_regions(self.choices.config.region)
        if self.frame is not None:
            self._watcher.catch_up(self.frame, time.monotonic())
        self._connect(self.choices.config.mqtt)
        try:
            request = self._keep_requests.get_nowait()
        except Empty:
            return
        try:
            request.set_result(self._watcher.keep(time.monotonic()))
        except NoSpace as error:
            request.set_exception(error)

    def _connect(self, url: str) -> None:
        if url != (self.home_assistant.url if self.home_assistant else ""):
            if self.home_assistant is not None:
                self.home_assistant.close()
            prefix = self.choices.config.discovery_prefix
            self.home_assistant = HomeAssistant(url, prefix, self.device) if url else None

    def _publish(self, now_s: float) -> None:
        answers, names = self._watcher.answers, self.learner.names
        if self._feed.problem or self.learner.model is None:
            answers = dict.fromkeys(answers)
        before, self.states = self.states, advanced(self.states, answers, now_s)
        for region, state in self.states.items():
            if state.seen != (before[region].seen if region in before else None):
                self._on_change(state)
        if self.home_assistant is not None:
            self.home_assistant.publish(self.states, self.learner.classes, names, now_s)
        for action in self._actions:
            action.update(self.states, names, now_s)

    @property
    def fault(self) -> str:
        """The problem that the aggregator should show. Failed actions stay private: they reveal when they ran."""
        return self._feed.problem or self._watcher.problem


class StatusReporter:
    """Logs problems, keeps the status file up to date, and takes the camera's pace from the agent."""

    def __init__(self, state_dir: Path, page: str) -> None:
        self._state_dir, self._status = state_dir, status.Status(page)
        self._logged: list[str] = []
        self._label_changes, self._due_s, self._pace_due_s = 0, 0.0, 0.0

    def report(self, camera: Camera, now_s: float) -> None:
        if now_s >= self._pace_due_s:
            camera.pace.most_per_day, self._pace_due_s = status.read_pace(self._state_dir), now_s + QUIET_S
        library, problems = camera.learner.library, camera.problems
        for problem in problems:
            if problem not in self._logged:
                log.warning("%s", problem)
        if self._logged and not problems:
            log.info("no problems now")
        self._logged = problems
        if library.label_changes != self._label_changes:
            self._label_changes = library.label_changes
            self._due_s = now_s + QUIET_S if self._due_s else 0.0
        if now_s >= self._due_s or camera.fault != self._status.problem:
            waiting, per_day = len(library.waiting()), camera.pace.per_day
            self._status = status.Status(self._status.page, waiting, self._label_changes, camera.fault, per_day)
            self._due_s = now_s + status.REFRESH_S
            status.write(self._state_dir, self._status)
