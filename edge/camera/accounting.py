"""The camera's part in the device's energy account: it books its work, follows the credit, and may set the limit."""

import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.camera.camera import Camera
from bitfleet.edge.storage.files import CAMERA_FOLDER, MEMBERSHIP_FILE
from bitfleet.edge.system.account import Account, limit_of
from bitfleet.edge.system.board import read_optional
from bitfleet.edge.system.budget import read_offered
from bitfleet.edge.system.credit import Limit, may_learn
from bitfleet.edge.system.processor_time import ProcessAccount, total_cpu_s
from bitfleet.protocol.costs.budget import Budget
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.wire.spending import Use

if TYPE_CHECKING:
    from bitfleet.edge.system.power.supply import Battery

OWN_FILE: Final = f"{CAMERA_FOLDER}/own-budget"
"""The budget that the camera has put into the account, so that a later start can take it out again."""
RENEW_S: Final = 300.0
"""A battery's charge and the idle power change slowly."""
READ_EVERY_S: Final = 2.0
"""The credit is read at most this often, and after each piece of work."""
QUIET_SETTLE_S: Final = 60.0
"""A camera that only waits adds that to the account this often."""


class OwnLimit:
    """Sets the device's limit where no agent does: outside a fleet, and for a budget that only the camera was given.

    Call `apply` regularly. `battery` has the settings of the device's gauge, by their names in `Config`.
    """

    def __init__(
        self, state_dir: Path, budget: Budget, battery: Mapping[str, Any] | None = None, sleep_s: float = 0.0
    ) -> None:
        self._state_dir = state_dir
        self._membership = state_dir / MEMBERSHIP_FILE
        self._budget = budget
        self._sleep_s = sleep_s
        self._battery = _battery(state_dir, budget, battery) if battery and not budget.is_mains else None
        self._applied_to = (False, "")
        self._due_s = -inf

    def apply(self, account: Account, now_s: float) -> None:
        has_fleet = self._membership.exists()
        offered = read_offered(self._state_dir) if has_fleet and not self._budget.is_mains else ""
        if (has_fleet, offered) == self._applied_to and now_s < self._due_s:
            return
        self._applied_to = (has_fleet, offered)
        self._due_s = now_s + RENEW_S
        limit = None if offered else self._limit(account)
        own = str(limit.budget) if limit else ""
        former = read_optional(self._state_dir / OWN_FILE)
        credit = account.credit()
        is_left_over = former not in {own, offered} and credit is not None and str(credit.limit.budget) == former
        account.keep(limit, overrides=is_left_over or not has_fleet)
        if own != former:
            with suppress(OSError):
                write_atomic(self._state_dir / OWN_FILE, own.encode())

    def _limit(self, account: Account) -> Limit | None:
        battery = self._battery
        limit = partial(limit_of, self._budget, account.today(), sleep_s=self._sleep_s, idle_w=account.stated_idle_w())
        if battery is None:
            return limit()
        battery.look()
        return limit(share=battery.share, off_w=battery.supply.off_w)


def _battery(state_dir: Path, budget: Budget, settings: Mapping[str, Any]) -> "Battery":
    from bitfleet.edge.settings.config import Config  # noqa: PLC0415 (a camera on mains power saves the memory)
    from bitfleet.edge.system.power.supply import Battery  # noqa: PLC0415

    return Battery(Config(state_dir, "", budget=budget, **settings), saves=False)


class Accountant:
    """Books processor time by its use, and the sensors' energy. Call `tick` after each pass of the camera's loop.

    Learning, the network and the page time themselves. The rest of a pass, in all threads, counts as answers if a
    camera was looking, and otherwise as waiting. Child processes read frames or act on answers, and sensors count as
    answers too.

    A device saves energy if it `sleeps` on a schedule, and whenever it has a budget.
    """

    def __init__(self, camera: Camera, process: ProcessAccount, limit: OwnLimit, *, sleeps: bool = False) -> None:
        self._camera = camera
        self._process = process
        self._account = process.account
        self._limit = limit
        self._sleeps = sleeps
        self._own_cpu_s = time.process_time()
        self._children_cpu_s = total_cpu_s() - self._own_cpu_s
        self._read_at_s = -inf
        self._settle_at_s = -inf
        self.tick()

    def tick(self) -> None:
        camera = self._camera
        now_s = time.monotonic()
        is_due = now_s >= self._read_at_s
        has_looked = camera.pace.has_new_looks or (camera.was_looking and (is_due or camera.pace.is_paced))
        has_learned = self._book(with_children=has_looked or self._account.is_setting_up)
        has_worked = has_looked or has_learned
        self._count_answers()
        if self._account.is_setting_up and camera.learner.model is not None:
            self._process.set_setting_up(active=False)
            camera.pace.forgive()
        if (has_worked and camera.pace.credit) or now_s >= self._settle_at_s:
            self._settle_at_s = now_s + QUIET_SETTLE_S
            self._process.settle()
            is_due = True
        elif camera.pace.credit is None:
            self._process.tick()
        if is_due:
            self._follow_credit(now_s)

    def _book(self, *, with_children: bool) -> bool:
        """Book the time since the last call, and return whether any of it was learning."""
        camera = self._camera
        timesheet = self._process.timesheet
        timed = camera.learner.timesheet.take()
        own_cpu_s = time.process_time()
        rest_s = own_cpu_s - self._own_cpu_s
        self._own_cpu_s = own_cpu_s
        for use, cpu_s, pictures in (*timed, *camera.page_timesheet.take()):
            timesheet.add(use, cpu_s, pictures=pictures)
            rest_s -= cpu_s
        frame_s = max(0.0, rest_s) if camera.was_looking else 0.0
        if with_children:
            frame_s += self._new_children_cpu_s()
        if frame_s:
            timesheet.add(Use.ANSWERS, frame_s)
        network_s = sum(cpu_s for use, cpu_s, _ in timed if use is Use.ANSWERS)
        sensor_j = sum(view.take_sensor_j() for view in camera.views.values())
        if sensor_j:
            self._account.add(Use.ANSWERS, MJ_PER_J * sensor_j)
        camera.pace.spend(frame_s, network_s, sensor_j, has_failed=camera.was_looking and bool(camera.fault))
        return any(use is Use.LEARNING for use, _, _ in timed)

    def _count_answers(self) -> None:
        model = self._camera.learner.model
        pictures, unknown, confidence = self._camera.learner.take_answer_counts()
        if pictures and model is not None:
            rung = f"{model.precision}@{model.input_shape[-1]}"
            self._account.note_answers(model.path.stem, rung, pictures, unknown, confidence)

    def _new_children_cpu_s(self) -> float:
        """During the setup, a child prepares the network."""
        before_s = self._children_cpu_s
        self._children_cpu_s = max(before_s, total_cpu_s() - time.process_time())
        return 0.0 if self._account.is_setting_up else self._children_cpu_s - before_s

    def _follow_credit(self, now_s: float) -> None:
        camera = self._camera
        self._read_at_s = now_s + READ_EVERY_S
        self._limit.apply(self._account, now_s)
        credit = self._account.credit()
        if credit and credit.limit.budget.includes_idle:
            camera.pace.stated_idle_w = self._account.stated_idle_w()
        camera.pace.follow(credit, now_s, is_setting_up=self._account.is_setting_up)
        camera.saves_energy = self._sleeps or credit is not None
        camera.learner.has_energy = may_learn(credit, has_begun=camera.learner.has_energy)
