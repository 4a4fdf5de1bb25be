"""Logs the camera's problems, and keeps its status file up to date."""

import logging
from pathlib import Path
from typing import Final

from bitfleet.edge.camera import status
from bitfleet.edge.camera.camera import Camera
from bitfleet.protocol.costs.budget import HOUR_S
from bitfleet.protocol.costs.energy import MJ_PER_J

log = logging.getLogger(__name__)

QUIET_S: Final = 2.0
"""The agent hears of new labels after this long without another one."""
FRAME_KNOWN_S: Final = 20.0
FRAME_CHANGE: Final = 0.25
"""A frame's cost is reported after this time, and again if it changes by this share. The pause grows to an hour."""
PACED: Final = "this camera looks less often, because of its energy budget"


class StatusReporter:
    """Call `report` regularly. `page` is the address of the camera's page."""

    def __init__(self, state_dir: Path, page: str) -> None:
        self._state_dir = state_dir
        self._status = status.Status(page)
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
