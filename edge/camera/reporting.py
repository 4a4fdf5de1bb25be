"""Logs the camera's problems, keeps its status file up to date, and takes its pace from the agent."""

import logging
from pathlib import Path
from typing import Final

from edge.camera import status
from edge.camera.camera import Camera

log = logging.getLogger(__name__)

QUIET_S: Final = 2.0
"""The agent hears of new labels after this long without another one."""


class StatusReporter:
    """Call `report` regularly. `page` is the address of the camera's page."""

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
