"""Decides when an agent that does not stay connected has finished, so that it can exit."""

from enum import Enum, auto
from typing import Final

from bitfleet.edge.system.power.wakes import Outcome

QUIET_S: Final = 3.0
"""The aggregator answers a birth, and opens a round for a device that has returned, within this time."""
AFTER_WORK_S: Final = 10.0
"""Time for the aggregator to solve a classifier and to export it."""
PATIENCE_S: Final = 30.0
"""The wait for Wi-Fi after a boot, for a receipt, and for a new fleet to open its first round."""
LONGEST_S: Final = 2 * 3600.0
"""Only an agent update may take longer."""


class Activity(Enum):
    """What the agent is doing."""

    NOTHING = auto()
    WAITING = auto()
    """For a receipt, or for its first model."""
    TRANSFERRING = auto()
    WORKING = auto()
    UPDATING = auto()


class WakeSession:
    """One connection of a device that sleeps. Times are monotonic."""

    def __init__(self, now_s: float) -> None:
        self._began_s = now_s
        self._active_s = now_s
        self._has_worked = False
        self._was_reachable = False

    def on_message(self, now_s: float) -> None:
        self._active_s = now_s

    def outcome(self, activity: Activity, now_s: float, *, is_reachable: bool) -> Outcome | None:
        """Return how the stay has ended, or None if it goes on."""
        self._has_worked |= activity in {Activity.WORKING, Activity.UPDATING}
        if activity not in {Activity.NOTHING, Activity.WAITING} or (is_reachable and not self._was_reachable):
            self._active_s = now_s
        self._was_reachable |= is_reachable
        if activity is Activity.UPDATING:
            return None
        if now_s - self._began_s > LONGEST_S:
            return Outcome.WORKED
        quiet_s = now_s - self._active_s
        if not is_reachable:
            return Outcome.UNREACHABLE if quiet_s > PATIENCE_S else None
        if activity is Activity.WAITING:
            wait_s = PATIENCE_S
        else:
            wait_s = AFTER_WORK_S if self._has_worked else QUIET_S
        if quiet_s <= wait_s:
            return None
        return Outcome.WORKED if self._has_worked else Outcome.QUIET
