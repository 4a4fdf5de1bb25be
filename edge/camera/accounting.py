"""Books the camera's processor time by its use and its sensors' energy, and tells it what the credit allows."""

import time
from math import inf
from typing import Final

from bitfleet.edge.camera.camera import Camera
from bitfleet.edge.camera.limits import OwnLimit
from bitfleet.edge.system.credit import may_learn
from bitfleet.edge.system.processor_time import ProcessAccount, total_cpu_s
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.wire.spending import Use

READ_EVERY_S: Final = 2.0
"""The credit is read at most this often, and after each piece of work."""
QUIET_SETTLE_S: Final = 60.0
"""A camera that only waits adds that to the account this often."""


class Accountant:
    """Call `tick` after each pass of the camera's loop.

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
        pictures, unknown = self._camera.learner.take_answer_counts()
        if pictures and model is not None:
            self._account.note_answers(model.path.stem, f"{model.precision}@{model.input_shape[-1]}", pictures, unknown)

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
