"""Trains the backbone next to the agent's other work, so that labels and models do not wait for it (BF-190).

It has its own lane: a worker, a trainer process, an outbox and a place in the journal (`Record.training`). The journal
says what is wanted, and `advance` stops or starts work to match. The trainer pauses while the agent computes something
else, which keeps that fast and the energy of the two apart. It also pauses while its budget has no energy for it.

If the memory is too small for both, the trainer also swaps out for other work (`edge.agent.policy`).
"""

import logging
import random
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import ceil, inf

from bitfleet.common.progress import ProgressLog
from bitfleet.edge.agent.context import AgentContext, BackgroundLane, Health, Models, Work
from bitfleet.edge.agent.gates import first_closed
from bitfleet.edge.agent.local_update import Trained, make_update
from bitfleet.edge.agent.memory_plan import paused_trainer_limit_bytes
from bitfleet.edge.agent.offers import can_resume, check_offer, decline, decline_for_energy, reason_for
from bitfleet.edge.agent.policy import (
    Admission,
    Claim,
    Course,
    Demand,
    Energy,
    MemoryTurn,
    Run,
    Tasks,
    Training,
    Turns,
    admit,
    steer,
    steered,
)
from bitfleet.edge.agent.tasks import TaskDeclined
from bitfleet.edge.agent.uploader import Uploader
from bitfleet.edge.connection.locator import Locator
from bitfleet.edge.measure.meters.views import PausableMeter
from bitfleet.edge.storage.journal import Lifecycle, Task
from bitfleet.edge.storage.outbox import Entry
from bitfleet.edge.system.credit import saving_s
from bitfleet.edge.training.task import Progress
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.wire.messages import Offer, Outcome, Receipt
from bitfleet.protocol.wire.tasks import SAVING_ENERGY

log = logging.getLogger(__name__)


class BackgroundTraining:
    """Carries out the offer with `background`, and uploads its update."""

    def __init__(
        self, context: AgentContext, work: Work, models: Models, health: Health, locator: Locator, rng: random.Random
    ) -> None:
        assert isinstance(work.meter, PausableMeter)
        self._context = context
        self._journal = context.journal
        self._device = context.device.name
        self._work = work
        self._meter = work.meter
        self._models = models
        self._health = health
        self._lane = BackgroundLane(context)
        self._turns = Turns(time.monotonic())
        self._memory_turn = MemoryTurn()
        self._paused_limit_bytes: int | None = None
        """What the trainer may keep beside other work. None if there is enough memory for both."""
        self._can_run = False
        self._progress_log = ProgressLog(log.info, time.monotonic)
        self._running: Offer | None = None
        self._is_stopping = False
        self._keeps_trainer = False
        self._uploaded = ""
        """The last task that reached the outbox. A late offer for it is ignored."""
        self.uploader = Uploader(context, self._lane, work, locator, rng)
        self._run: Run | None = None
        self._course = Course.GO_ON
        self._due_s = 0.0
        task = self._journal.record.training
        if task is not None and not can_resume(context.device, task, time.time()):
            self._journal.note(training=None)
        elif task is not None:
            self._begin_run(task)

    @property
    def is_running(self) -> bool:
        """Whether an update is being made."""
        return self._running is not None

    @property
    def is_working(self) -> bool:
        """Whether it makes or sends an update, and does not wait for energy."""
        return self._lane.worker.busy and not (self.is_running and self._course is Course.HOLD)

    @property
    def leaves_memory(self) -> bool:
        """Whether there is memory to start other work."""
        return not self._takes_turns or self._memory_turn.admits_work(self._state, time.monotonic())

    @property
    def needs_all_memory(self) -> bool:
        return self._takes_turns and self._memory_turn.is_for_training

    @property
    def _takes_turns(self) -> bool:
        has_task = self.is_running or self._journal.record.training is not None
        return has_task and self._paused_limit_bytes is not None

    @property
    def _must_yield_memory(self) -> bool:
        return self._takes_turns and not self._memory_turn.is_for_training

    @property
    def _state(self) -> Training:
        """While a task is fetched or encoded, its weights are in the agent's own memory."""
        is_swapped_out = self._lane.lifecycle is Lifecycle.TRAINING and self._work.trainer.is_swapped_out
        return Training(self._can_run, self.is_running, holds_memory=self.is_running and not is_swapped_out)

    def on_offer(self, offer: Offer, tasks: Tasks) -> None:
        closed = first_closed(self._health.gates_for(offer))
        is_done = offer.task in {self._journal.record.done, self._uploaded} or self.uploader.holds(offer.task)
        match admit(offer, tasks, self._health.budgeting.energy, is_done=is_done, is_gated=closed is not None):
            case Admission.RESEND:
                self.uploader.retry_now()
            case Admission.RENEW:
                self._journal.change(training=Task(offer, time.time()))
                self._due_s = time.monotonic() + offer.deadline_s
                if self._run is not None:
                    self._run = replace(self._run, offer=replace(self._run.offer, may_wait=offer.may_wait))
            case Admission.GATED if closed:
                self.cancel()
                decline(self._context, offer, closed.reason, closed.detail, closed.retry_after_s)
            case Admission.NO_ENERGY:
                self.cancel()
                decline_for_energy(self._context, offer, self._health.budgeting.energy)
            case _:
                self.cancel()
                self._accept(offer)

    def on_receipt(self, receipt: Receipt) -> None:
        """Cancel the task if the receipt rejects it, or pass the receipt on. Raises Revoked."""
        if receipt.outcome is Outcome.REFUSED and self._is_wanted(receipt.task):
            self.cancel()
        self.uploader.on_receipt(receipt)

    def cancel(self) -> None:
        """Give up the unfinished task, if there is one. A finished update still waits for its receipt."""
        task = self._journal.record.training
        if task is not None:
            log.info("device %s, round %d: the training is no longer needed", self._device, task.offer.round)
            self._journal.change(training=None)

    def decide(self, find_claim: Callable[[], Claim], *, is_gated: bool, may_start: bool) -> None:
        """Settle whether the training has energy and memory. `advance` acts on that."""
        self._ask_policy()
        can_start = may_start and not self._lane.worker.busy and self._lane.lifecycle is Lifecycle.IDLE
        self._can_run = (self.is_running or can_start) and self._course is not Course.HOLD and not is_gated
        if not self._takes_turns:
            self._memory_turn = MemoryTurn()
            return
        before = self._memory_turn
        self._memory_turn = before.after(find_claim(), self._state, time.monotonic())
        if self.is_running and before.is_for_training and not self._memory_turn.is_for_training:
            log.info("device %s: pauses its training, because other work needs the memory", self._device)

    def advance(self, demand: Demand) -> None:
        if self._keeps_trainer and self._running is None:
            self._release_trainer(demand)
        task = self._journal.record.training
        if self._running is not None:
            self._steer(self._running, demand)
        elif self._lane.worker.busy:
            return
        elif self._lane.lifecycle is not Lifecycle.IDLE:
            self.uploader.advance()
        elif (entry := self.uploader.next_entry()) is not None:
            self._upload(entry)
        elif task is not None and self._can_run and self._course is Course.GO_ON and not self._must_yield_memory:
            self._start(task.offer)
            self._steer(task.offer, demand)

    def close(self) -> None:
        """Stop all work. The journal and the outbox record where to resume."""
        self._lane.worker.close(self._interrupt)
        self._work.trainer.stop()

    def _release_trainer(self, demand: Demand) -> None:
        """The trainer waits for the next round, unless other work may need its memory."""
        if demand is Demand.NOTHING and not self._context.worker.busy:
            self._work.trainer.stop_if_idle()
        else:
            self._work.trainer.stop()
            self._keeps_trainer = False

    def _is_wanted(self, task_id: str) -> bool:
        task = self._journal.record.training
        return task is not None and task.offer.task == task_id

    def _accept(self, offer: Offer) -> None:
        """The offer's classes may be days old, so they do not replace those in the journal."""
        try:
            check_offer(self._context.device, self._work.folder, offer)
        except TaskDeclined as declined:
            decline(self._context, offer, declined.reason, str(declined))
            return
        if offer.precision != self._journal.record.precision:
            self._context.link.listen(offer.precision)
        self._journal.change(training=Task(offer, time.time()), precision=offer.precision)
        self._begin_run(Task(offer, time.time()))

    def _begin_run(self, task: Task) -> None:
        self._run = Run(task.offer, self._health.budgeting.energy.training_j_per_day)
        self._course = Course.GO_ON
        self._due_s = time.monotonic() + task.left_s(time.time())
        with suppress(ProtocolError):  # a task from before a restart may need a plug-in that is gone, and then fails
            config = self._context.device.config
            self._paused_limit_bytes = paused_trainer_limit_bytes(config, task.offer, self._journal.record.samples)

    def _ask_policy(self) -> None:
        """Set the course. A training that is to finish early does so, whatever happens meanwhile."""
        reporter = self._context.reporter
        reporter.training_note = ""
        if self._run is None or not self._is_wanted(self._run.offer.task) or self._course is Course.FINISH:
            return
        offer = self._run.offer
        has_started = self._running is not None and self._running.task == offer.task and not self._is_stopping
        if has_started and self._lane.lifecycle is Lifecycle.ENCODING:
            self._course = Course.GO_ON
            return
        progress = reporter.training_progress if has_started else 0.0
        run = replace(self._run, progress=progress, left_s=self._due_s - time.monotonic())
        self._course = steer(run, self._health.budgeting.energy)
        self._run = steered(run, self._course)
        if self._course is Course.HOLD:
            reporter.training_note = _describe_pause(self._health.budgeting.energy)
            if not run.is_held:
                log.info("device %s, round %d: %s", self._device, offer.round, reporter.training_note)
        elif self._course is Course.FINISH and has_started:
            log.info("device %s, round %d: ends its training early, to keep its budget", self._device, offer.round)
        elif self._course is not Course.GO_ON:
            decline_for_energy(self._context, offer, self._health.budgeting.energy)
            self._journal.change(training=None)

    def _start(self, offer: Offer) -> None:
        log.info("device %s, round %d: starts task %s at %s", self._device, offer.round, offer.task, offer.precision)
        self._running = offer
        self._is_stopping = False
        self._work.downloads.stop.clear()
        self._work.energy_ledger.defer()
        self._lane.move(Lifecycle.DOWNLOADING)
        make = partial(make_update, self._context.device, self._work, self._models, offer, lambda: inf, self._post)
        self._lane.worker.run(make, partial(self._finish, offer))

    def _steer(self, offer: Offer, demand: Demand) -> None:
        self._is_stopping |= not self._is_wanted(offer.task)
        if self._is_stopping:
            self._interrupt()  # repeatedly, as the worker may be about to start a trainer
            return
        if self._course is Course.FINISH:
            self._work.trainer.finish_early()
        is_held = self._course is Course.HOLD or self._must_yield_memory
        self._turns = self._turns.after(demand, time.monotonic())
        self._work.trainer.set_paused(paused=is_held or self._turns.is_paused)
        self._meter.set_paused(paused=is_held or demand is not Demand.NOTHING)  # other work accounts for the board
        if self._must_yield_memory:
            self._work.trainer.swap_out(self._work.folder, self._paused_limit_bytes or 0)

    def _interrupt(self) -> None:
        self._work.downloads.stop.set()
        self._work.trainer.stop()

    def _post(self, event: Lifecycle | Progress | Trained) -> None:
        self._context.post(partial(self._on_step, event))

    def _on_step(self, event: Lifecycle | Progress | Trained) -> None:
        """A result says nothing about the pictures, which may have changed since training began."""
        match event:
            case Lifecycle():
                self._lane.move(event)
            case Progress(fraction=fraction):
                self._context.reporter.training_progress = fraction
                self._progress_log.update(f"device {self._device}: training", fraction)
            case Trained(energy=energy, trainer_problem=problem):
                self._lane.move(Lifecycle.ENCODING)
                self._context.report_meter(self._health, self._meter, energy)
                self._context.report_trainer(self._health, problem)

    def _finish(self, offer: Offer, future: Future[Entry]) -> None:
        self._running = None
        self._lane.move(Lifecycle.IDLE)
        self._work.energy_ledger.resume()
        error = future.exception()
        self._keeps_trainer = error is None
        if not self._keeps_trainer:
            self._work.trainer.stop()
        if not self._is_wanted(offer.task):
            self._work.outbox.remove(offer.task)
            self._work.residuals.drop(offer.task)
        elif error is None:
            self._upload(future.result())
        elif not self._is_stopping:  # otherwise it was offered again after it had been cancelled
            decline(self._context, offer, reason_for(self._device, offer, error), str(error))
            self._context.reporter.note = str(error)
            self._journal.note(training=None)
            self._journal.change()

    def _upload(self, entry: Entry) -> None:
        if self._is_wanted(entry.task):
            self._journal.change(training=None)
        self._uploaded = entry.task
        self.uploader.start(entry)


def _describe_pause(energy: Energy) -> str:
    """Whole minutes, because each new text costs a message."""
    minutes = ceil(saving_s(energy.credit) / 60) if energy.credit else 0
    return f"{SAVING_ENERGY}, in about {minutes} min or more"
