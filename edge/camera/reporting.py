"""Logs the camera's problems, keeps its status file up to date, and sets its pace."""

import logging
from pathlib import Path
from typing import Final

from edge.budget import above_idle_j, budget_in_force
from edge.camera import status
from edge.camera.camera import Camera
from edge.camera.pace import Pace
from edge.machine.board import processor
from edge.storage.files import MEMBERSHIP_FILE
from protocol.costs.boards import board_of, idle_watts
from protocol.costs.budget import J_PER_WH, MAINS, Budget, idle_j_per_day

log = logging.getLogger(__name__)

QUIET_S: Final = 2.0
"""The agent hears of new labels after this long without another one."""


class StatusReporter:
    """Call `report` regularly. `page` is the address of the camera's page. `budget` is the device's own.

    A device saves energy if it `sleeps` on a schedule, and whenever it has a budget.
    """

    def __init__(self, state_dir: Path, page: str, budget: Budget | None = None, *, sleeps: bool = False) -> None:
        self._own_budget = budget or Budget.parse(MAINS)
        self._sleeps = sleeps
        self._above_idle_j = above_idle_j(budget) if budget else 0.0
        idle_j = idle_j_per_day(idle_watts(processor()))
        if budget and budget.is_below_idle(idle_j):
            log.warning(
                "idle power alone, %.3g Wh a day, exceeds the budget unless the board sleeps", idle_j / J_PER_WH
            )
        self._core_w = board_of(processor()).core_w
        self._state_dir, self._status = state_dir, status.Status(page)
        self._logged: list[str] = []
        self._label_changes, self._due_s, self._pace_due_s = 0, 0.0, 0.0

    def report(self, camera: Camera, now_s: float) -> None:
        if now_s >= self._pace_due_s:
            self._pace_due_s = now_s + QUIET_S
            self._set_pace(camera.pace)
            camera.saves_energy = self._sleeps or self._has_budget()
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

    def _has_budget(self) -> bool:
        budget = budget_in_force(self._state_dir, self._own_budget)
        return not budget.is_mains and budget.j_per_day > 0

    def _set_pace(self, pace: Pace) -> None:
        if self._above_idle_j and not (self._state_dir / MEMBERSHIP_FILE).exists():
            pace.fit(self._above_idle_j, self._core_w)
        else:
            pace.most_per_day = status.read_pace(self._state_dir)
