"""The agent's view of its battery and its metered link: whether it may train, and how long it stays connected."""

import logging
import time
from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from bitfleet.edge.agent.gates import MINUTE_S, Closed
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Lifecycle
from bitfleet.edge.system.power import policy, schedule, supply
from bitfleet.edge.system.power.schedule import Allowance, Outcome
from bitfleet.edge.system.power.supply import Battery
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.wire.messages import DeclineReason

log = logging.getLogger(__name__)

LOOK_EVERY_S: Final = MINUTE_S
RETRY_S: Final = 10 * MINUTE_S
SAVE_EVERY_BYTES: Final = 100_000
"""How much traffic a power cut may leave uncounted."""


class Power:
    """A `Gate` for training only. Feature sums, scores and models cost little, and lead to the cheaper model.

    Attributes:
        sync_s: if the agent leaves once its work is done, when it will be back; otherwise 0.
    """

    def __init__(
        self,
        config: Config,
        faults: dict[str, str],
        *,
        once: bool = False,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._config = config
        self._faults = faults
        self._monotonic = monotonic
        self.is_once = once
        self.battery = Battery(config)
        self._traffic = schedule.load_traffic(config.state_dir)
        self._saved_bytes = self._traffic.used_bytes
        self._counted_bytes: int | None = None
        self._counted_s = monotonic()
        self.sync_s = 0.0
        self._due_s = 0.0
        self._allowance = self.allowance
        self._look()
        if not self.sync_s:
            schedule.make_due(config.state_dir)  # the fleet must hear of it when the device starts to sleep

    def advance(self, total_bytes: int) -> bool:
        """Count traffic, and read the gauge if that is due. Returns whether the birth message has changed."""
        self._count(total_bytes)
        if self._monotonic() < self._due_s and self.allowance is self._allowance:
            return False
        before = self._announced
        self._look()
        return self._announced != before

    def leave(self, outcome: Outcome) -> None:
        """Store when the next connection is due. A month's limit needs no date, because it may be raised."""
        if self._allowance >= Allowance.DAILY and outcome is Outcome.WORKED:
            outcome = Outcome.QUIET
        folder = self._config.state_dir
        sync_s = min(self.sync_s, max(DAY_S, self._config.sync_s))
        schedule.save_wakes(
            folder,
            schedule.synchronized(schedule.load_wakes(folder), outcome, time.time(), self.battery.next_sleep_s, sync_s),
        )

    def close(self) -> None:
        if self._config.metered_mb_per_month:
            schedule.save_traffic(self._config.state_dir, self._traffic)

    @property
    def allowance(self) -> Allowance:
        return schedule.allowance(self._traffic, self._config.metered_mb_per_month, time.time())

    def check(self) -> Closed | None:
        supply = self.battery.supply
        percent = self.battery.percent
        if self.battery.is_low:
            detail = f"battery at {percent:.0f} %, expected at least {supply.reserve_percent:.0f} %"
            return Closed(Lifecycle.THROTTLED, DeclineReason.THROTTLED, detail, RETRY_S)
        if not policy.may_train(supply, percent):
            detail = f"battery at {percent:.0f} %; it trains from {policy.SURPLUS_PERCENT:.0f} % on"
            return Closed(Lifecycle.SLEEPING, DeclineReason.SLEEPING, detail, RETRY_S)
        if self.allowance is not Allowance.TRAINING:
            return Closed(Lifecycle.SLEEPING, DeclineReason.SLEEPING, "it saves its metered link for labels", RETRY_S)
        return None

    @property
    def _announced(self) -> object:
        return self.battery.share, bool(self.sync_s), self._allowance, dict(self._faults)

    def _look(self) -> None:
        battery = self.battery
        battery.look()
        self._due_s = self._monotonic() + LOOK_EVERY_S
        self._allowance = self.allowance
        self.sync_s = schedule.pause_s(self._traffic, self._config.metered_mb_per_month, time.time())
        if self.is_once:
            self.sync_s = max(self.sync_s, self._config.sync_s, battery.next_sleep_s, 1.0)
        low = f"its battery is below {battery.supply.reserve_percent:.0f} %"
        spent = f"it has used its {self._config.metered_mb_per_month:g} MB, and stays away until next month"
        self._faults["gauge"] = battery.problem
        self._faults["battery"] = low if battery.is_low else ""
        self._faults["link"] = spent if self._allowance is Allowance.NOTHING else ""
        self._note_sleep()
        if all(self._faults[part] for part in ("battery", "link", "sleep")):
            self._faults["gauge"] = ""  # a birth holds eight faults, and the agent's other parts have five

    def _note_sleep(self) -> None:
        problem = supply.sleep_problem(self._config)
        if problem and problem != self._faults.get("sleep"):
            log.warning("device %s: %s", self._config.device, problem)
        self._faults["sleep"] = problem

    def _count(self, total_bytes: int) -> None:
        if not self._config.metered_mb_per_month:
            return
        now_s = self._monotonic()
        more_bytes = schedule.CONNECTED_BYTES_PER_S * (now_s - self._counted_s)
        if self._counted_bytes is None:
            more_bytes += schedule.CONNECTION_BYTES
        else:
            more_bytes += schedule.PACKET_FACTOR * (total_bytes - self._counted_bytes)
        self._counted_bytes = total_bytes
        self._counted_s = now_s
        self._traffic = schedule.counted(self._traffic, time.time(), more_bytes)
        if abs(self._traffic.used_bytes - self._saved_bytes) >= SAVE_EVERY_BYTES:
            self._saved_bytes = self._traffic.used_bytes
            self.close()


# --- When an agent that does not stay connected has finished ---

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
