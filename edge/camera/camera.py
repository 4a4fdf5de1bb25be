"""The running camera. One thread handles frames and learns; the page's threads read its results and give it work."""

import logging
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, Final, TypeVar
from zlib import crc32

from bitfleet.edge.camera import status
from bitfleet.edge.camera.actions import Action, why_never
from bitfleet.edge.camera.choices import Choices
from bitfleet.edge.camera.frames import FIRST_FRAME_S, Scale
from bitfleet.edge.camera.home_assistant import Brokers
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.library import NoSpace
from bitfleet.edge.camera.model import FETCHING
from bitfleet.edge.camera.pace import Pace
from bitfleet.edge.camera.view import View
from bitfleet.edge.camera.visits import State, Subject, Visits, advanced
from bitfleet.edge.settings.camera import Box, CameraConfig
from bitfleet.edge.storage.files import VISITED_FILE
from bitfleet.edge.system.processor_time import Timesheet
from bitfleet.edge.system.waiting import Watchdog
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.costs.budget import HOUR_S
from bitfleet.protocol.costs.energy import MJ_PER_J

log = logging.getLogger(__name__)


TICK_S: Final = 0.25
"""The longest wait for frames, and the longest time spent learning before the next ones."""
DONE_WITHIN_S: Final = 30.0
EXPIRE_EVERY_S: Final = 600.0
DOZE_S: Final = 8
"""The longest pause of the whole loop while all sources are closed. Home Assistant's states are then still repeated."""
ALERT_S: Final = 5.0
"""After a change on the page, the loop does not doze until it has learned that and told the agent."""
IN_USE_S: Final = 60.0
"""How long the page counts as in use after a request."""
OUTPUTS_S: Final = 35.0
"""How long `answer_once` waits for brokers, web hooks and commands."""

Result = TypeVar("Result")


class Camera:
    """All cameras of a device, which share one network. Call `run`, then `close`. Raises DataError like `View`.

    Attributes:
        views: each camera, by name.
        states: the state of each region, by name.
        saves_energy: whether to look less often at still scenes while nobody uses the page.
        was_looking: whether a source was open, or a frame was handled, in the last pass of the loop.
        page_timesheet: the processor time of the page's requests.

    Args:
        sleep_s: for `answer_once`, the longest time until the next wake; 0 for `run`.
    """

    def __init__(
        self, device: str, fleet: str, folder: Path, learner: Learner, choices: Choices, sleep_s: float = 0.0
    ) -> None:
        self._is_once = sleep_s > 0
        self._folder = folder
        self._visited_file = folder / VISITED_FILE
        self._in_use_until_s = float("-inf")
        self._alert_until_s = float("-inf")
        self._woken = threading.Event()
        self.saves_energy = False
        self.was_looking = False
        self.page_timesheet = Timesheet()
        self.device = device
        self.learner = learner
        self.choices = choices
        config = choices.config
        self.pace = Pace()
        self.brokers = Brokers(folder, device, fleet, sleep_s)
        self.visits = Visits(folder / "history", config.history_days, config.keep_bytes, learner.library.has_space)
        self._actions = [Action(rule, device) for rule in config.when]
        self._requests: SimpleQueue[tuple[Callable[[], Any], Future[Any]]] = SimpleQueue()
        self._answered = set[str]()
        self._expire_at_s = 0.0
        self.views: dict[str, View] = {}
        self.states: dict[str, State] = {}
        self._apply_choices()

    def close(self) -> None:
        for view in self.views.values():
            view.close()
        self.brokers.close()
        self.learner.fetcher.stop()

    @property
    def problems(self) -> list[str]:
        """What the owner should know, most important first."""
        found = [problem for view in self.views.values() for problem in view.problems]
        found += [self.learner.problem]
        found += [output.problem for output in (self.brokers.current, *self._actions) if output]
        if any(state.subject.classes for state in self.states.values()):
            found += [why_never(rule, self.states.values()) for rule in self.choices.config.when]
        return list(filter(None, dict.fromkeys(found)))

    @property
    def fault(self) -> str:
        """The problem that the aggregator should show. Failed actions stay private: they reveal when they ran."""
        return next(filter(None, (view.fault for view in self.views.values())), "")

    def do(self, work: Callable[[], Result]) -> Result:
        """Run something between two frames. For other threads. Raises its errors, or TimeoutError."""
        self._requests.put((work, request := Future[Result]()))
        self.on_edit()
        try:
            return request.result(DONE_WITHIN_S)
        finally:
            request.cancel()

    def run(self, stopping: threading.Event, on_change: Callable[[State], None], on_tick: Callable[[], None]) -> None:
        """`on_change` is called with each new state of a region."""
        watchdog = Watchdog()
        threading.Thread(target=self._wake_at, args=(stopping,), name="stop", daemon=True).start()
        is_busy = True
        while not stopping.is_set():
            self._look(0.0 if is_busy or self._may_doze else TICK_S)
            self._publish(on_change, time.monotonic())
            self._serve_request()
            self.learner.saves_energy = self.saves_energy and not self._is_alert
            end_s = time.monotonic() + TICK_S
            while (is_busy := self.learner.step(time.monotonic())) and time.monotonic() < end_s:
                pass
            on_tick()
            watchdog.feed()
            if not is_busy and self._may_doze:
                self._doze()

    def _wake_at(self, stopping: threading.Event) -> None:
        stopping.wait()
        self._woken.set()

    def _look(self, within_s: float) -> None:
        has_turn = self.pace.take_turn(time.monotonic())
        self.was_looking = False
        for view in self.views.values():
            view.saves_energy = self.saves_energy and not self._is_in_use
            view.has_turn = has_turn or (view.has_turn and not self.pace.is_stopped)
            self.was_looking |= view.step(within_s / len(self.views))

    def _doze(self) -> None:
        """Wait until a look is due, a frame arrives, or the page has work."""
        longest_s = DOZE_S if self.learner.model is not None else 1.0
        if self._is_alert:
            longest_s = TICK_S
        due_s = min(view.next_step_s for view in self.views.values())
        if self._woken.wait(min(longest_s, due_s - time.monotonic())):
            self._woken.clear()

    def answer_once(
        self, stopping: threading.Event, on_change: Callable[[State], None], on_tick: Callable[[], object] = bool
    ) -> None:
        """Learn, classify one frame of each camera, and wait until the outputs have the answers."""
        watchdog = Watchdog()
        while not stopping.is_set() and (self.learner.step(time.monotonic()) or self.learner.problem == FETCHING):
            stopping.wait(TICK_S if self.learner.problem == FETCHING else 0.0)
            on_tick()
            watchdog.feed()
        on_tick()
        waiting = list(self.views.values())
        end_s = time.monotonic() + FIRST_FRAME_S
        while waiting and time.monotonic() < end_s and not stopping.is_set():
            waiting = [view for view in waiting if not view.look_once(TICK_S)]
        self._publish(on_change, time.monotonic())
        self.was_looking = True
        on_tick()
        end_s = time.monotonic() + OUTPUTS_S
        while not self._outputs_are_done and time.monotonic() < end_s and not stopping.wait(TICK_S / 2):
            self.brokers.publish(self.choices.config, self.states.values(), time.monotonic())

    def on_visit(self) -> None:
        """Note that the owner uses the page. For other threads."""
        now_s = time.monotonic()
        if now_s > self._in_use_until_s - IN_USE_S / 2:
            self._in_use_until_s = now_s + IN_USE_S
            with suppress(OSError):
                self._visited_file.touch()

    def on_edit(self) -> None:
        """Note that the owner changes something. For other threads."""
        self._alert_until_s = time.monotonic() + ALERT_S
        self._woken.set()

    @property
    def _is_alert(self) -> bool:
        return time.monotonic() < self._alert_until_s

    @property
    def _is_in_use(self) -> bool:
        return time.monotonic() < self._in_use_until_s

    @property
    def _may_doze(self) -> bool:
        return all(view.is_resting for view in self.views.values())

    @property
    def _outputs_are_done(self) -> bool:
        broker = self.brokers.current
        is_published = broker is None or broker.is_done(self.states.values())
        return is_published and all(action.is_done for action in self._actions)

    def choose(self, key: str, value: Any) -> None:
        """Store and apply a choice. Only for the camera's thread. Raises ValueError or OSError."""
        self.choices.choose(key, value)
        self._apply_choices()

    def _open_view(self, name: str, config: CameraConfig) -> View:
        """A camera that answers once needs the newest picture of a folder, not all that it has missed."""
        key = crc32(os.fsencode(f"{name}\0{config.source}"))
        memory = None if self._is_once else self._folder / f"seen-{key:08x}.jsonl"
        scale = Scale(self._folder / f"levels-{key:08x}")
        return View(
            name, config, self.learner, self.pace, once=self._is_once, wake=self._woken.set, memory=memory, scale=scale
        )

    def _apply_choices(self) -> None:
        """Start and stop cameras, and give them their regions."""
        wanted = self.choices.config.cameras
        regions = self.choices.regions
        same = {name: view for name, view in self.views.items() if wanted.get(name) == view.config}
        for name in self.views.keys() - same:
            self.views[name].close()
        self.views = {name: same.get(name) or self._open_view(name, each) for name, each in wanted.items()}
        for view in self.views.values():
            own = {name: region for name, (region, _) in regions.items() if region.camera == view.name}
            view.watcher.set_regions(own)
        self.learner.asked = [region.question for region, _ in regions.values()]
        self.learner.refresh()

    def _serve_request(self) -> None:
        with suppress(Empty):
            work, request = self._requests.get_nowait()
            if request.set_running_or_notify_cancel():
                try:
                    request.set_result(work())
                except (ValueError, OSError, NoSpace) as error:
                    request.set_exception(error)

    def _publish(self, on_change: Callable[[State], None], now_s: float) -> None:
        before = {state.subject.region_id: state for state in self.states.values()}
        states = {}
        for name, (region, region_id) in self.choices.regions.items():
            view = self.views[region.camera]
            known = self.learner.of(region.question)
            last = before.get(region_id)
            subject = Subject(name, region_id, region.question, known.classes, known.names)
            answer = view.answers[name]
            if answer is not None and answer.seen not in {*known.classes, UNKNOWN}:
                answer = None  # the class has just been renamed or deleted
            state = advanced(last, subject, answer, now_s, view.visit, is_old=view.is_old(now_s))
            if state.since_s == now_s and (state.seen is not None or (last and last.seen is not None)):
                state = replace(state, picture=view.jpeg_of(name) if state.seen is not None else b"")
                self._record(state, view.watcher.regions[name].focus)
                on_change(state)
            states[name] = state
        self.states = states
        self.brokers.publish(self.choices.config, states.values(), now_s)
        for action in self._actions:
            action.update(states.values(), now_s)
        if now_s >= self._expire_at_s:
            self._expire_at_s = now_s + EXPIRE_EVERY_S
            self.visits.expire(time.time())

    def _record(self, state: State, focus: Box) -> None:
        is_first = state.subject.region_id not in self._answered and not state.visit
        self._answered.add(state.subject.region_id)
        if not state.is_old:
            self.visits.add(state, focus, time.time(), is_first=is_first)


# --- The status ---

QUIET_S: Final = 2.0
"""The agent hears of new labels after this long without another one."""
FRAME_KNOWN_S: Final = 20.0
FRAME_CHANGE: Final = 0.25
"""A frame's cost is reported after this time, and again if it changes by this share. The pause grows to an hour."""
PACED: Final = "this camera looks less often, because of its energy budget"


class StatusReporter:
    """Logs the camera's problems, and keeps its status file up to date. Call `report` regularly."""

    def __init__(self, state_dir: Path, page_address: str) -> None:
        self._state_dir = state_dir
        self._status = status.Status(page_address)
        self._logged: list[str] = []
        self._label_changes = 0
        self._due_s = 0.0
        self._frame_due_s: float | None = None
        self._frame_pause_s = FRAME_KNOWN_S

    def report(self, camera: Camera, now_s: float) -> None:
        library = camera.learner.library
        problems = camera.problems
        if camera.pace.is_paced and camera.learner.model is not None:
            problems.append(PACED)
        for problem in problems:
            if problem not in self._logged:
                log.warning("%s", problem)
        if self._logged and not problems:
            log.info("no problems now")
        self._logged = problems
        if library.label_changes != self._label_changes:
            self._label_changes = library.label_changes
            self._due_s = now_s + QUIET_S if self._due_s else 0.0
        frame_mj = self._frame_mj(camera, now_s)
        if now_s >= self._due_s or camera.fault != self._status.problem or frame_mj != self._status.frame_mj:
            self._status = status.Status(
                page=self._status.page,
                waiting=len(library.waiting()),
                label_changes=self._label_changes,
                problem=camera.fault,
                per_day=camera.pace.demand.per_day,
                frame_mj=frame_mj,
            )
            self._due_s = now_s + status.REFRESH_S
            status.write(self._state_dir, self._status)

    def _frame_mj(self, camera: Camera, now_s: float) -> float:
        """A sensor that streams costs less for each frame than it will once a budget opens it for each look."""
        reported_mj = self._status.frame_mj
        if self._frame_due_s is None:
            self._frame_due_s = now_s + FRAME_KNOWN_S
        if now_s < self._frame_due_s or not camera.pace.looks:
            return reported_mj
        self._frame_pause_s = min(2 * self._frame_pause_s, HOUR_S)
        self._frame_due_s = now_s + self._frame_pause_s
        frame_j = max(camera.pace.cost.frame_j, *(view.warm_up_j for view in camera.views.values()))
        found_mj = float(f"{frame_j * MJ_PER_J:.2g}")
        return found_mj if abs(found_mj - reported_mj) > FRAME_CHANGE * reported_mj else reported_mj
