"""Asks the policy what the agent works on, starts and steers that work, and books its energy."""

from dataclasses import dataclass
from functools import partial

from bitfleet.edge.agent import policy
from bitfleet.edge.agent.agent_update import AgentUpdate
from bitfleet.edge.agent.background_training import BackgroundTraining
from bitfleet.edge.agent.context import AgentContext, Health
from bitfleet.edge.agent.evaluation import Evaluator
from bitfleet.edge.agent.file_tester import FileTester
from bitfleet.edge.agent.mask_sums import MaskSums
from bitfleet.edge.agent.model_update import ModelUpdate
from bitfleet.edge.agent.policy import Claim, Foreground, Next, Payment, Ready, can_pay
from bitfleet.edge.agent.training_tasks import TrainingTasks
from bitfleet.edge.agent.uploader import Uploader
from bitfleet.edge.storage.journal import GATED, Lifecycle
from bitfleet.edge.training.process import Trainer
from bitfleet.protocol.wire.spending import Use

_SENDING = frozenset({Lifecycle.UPLOADING, Lifecycle.AWAIT_RECEIPT})


@dataclass
class Scheduler:
    """Runs in the agent's thread. `trainer` is that of the foreground."""

    context: AgentContext
    health: Health
    trainer: Trainer
    uploader: Uploader
    mask_sums: MaskSums
    agent_update: AgentUpdate
    model_update: ModelUpdate
    tasks: TrainingTasks
    evaluator: Evaluator
    tester: FileTester
    training: BackgroundTraining
    _task_use: Use = Use.LEARNING
    _is_setup_task: bool = False

    @property
    def foreground(self) -> Foreground:
        lifecycle = self.context.lifecycle
        return Foreground(
            is_gated=lifecycle in GATED or self.health.power.battery.is_low,
            is_timing=self.model_update.is_measuring,
            is_computing=lifecycle is Lifecycle.TRAINING or self.is_evaluating,
            is_updating=lifecycle is Lifecycle.UPDATING or self.agent_update.ready or self.agent_update.armed,
            task=self.tasks.accepted.current,
        )

    @property
    def is_evaluating(self) -> bool:
        return self.evaluator.running or self.tester.running

    def take_step(self) -> None:
        """Start the next work in the foreground. The worker must be free."""
        match self.context.lifecycle:
            case Lifecycle.IDLE:
                chosen = self._next()
                if chosen is Next.UPLOAD or self.training.leaves_memory:
                    self._start(chosen)
            case Lifecycle.UPLOADING | Lifecycle.AWAIT_RECEIPT:
                self.uploader.advance()
            case Lifecycle.SAFE_MODE if self.agent_update.ready:
                self.agent_update.start()

    def steer(self) -> None:
        """Interrupt the work in the foreground if other work is more urgent, or its energy is gone."""
        is_untried = self.model_update.ready and self.model_update.payment is Payment.SETUP
        self.tasks.steer(has_new_rung=is_untried and bool(self.context.journal.record.costs))
        if self.evaluator.running and self._must_stop(self.model_update.payment, self.evaluator.progress):
            self.evaluator.interrupt()
        if self.tester.running and self._must_stop(Payment.LEARNING, self.tester.progress):
            self.tester.interrupt()

    def _must_stop(self, paid_from: Payment, progress: float) -> bool:
        other = self._next()
        lacks_energy = policy.stops_features(paid_from, self.health.budgeting.energy, progress)
        return lacks_energy or (other is not None and other.is_urgent)

    def advance_training(self, *, is_resumed: bool) -> None:
        foreground = self.foreground
        may_start = is_resumed and policy.may_start_training(foreground) and not self.health.power.check()
        self.training.decide(self._memory_claim, is_gated=foreground.is_gated, may_start=may_start)
        if self.training.needs_all_memory:
            self.trainer.stop()
        was_running = self.training.is_running
        self.training.advance(policy.demand_of(foreground))
        if self.training.is_running and not was_running and not self.context.worker.busy:
            self.trainer.stop()  # an idle process would take memory from the training

    def book(self) -> None:
        """Tell the account what the agent's time goes to, so that only waiting counts as overhead."""
        use, is_setup = self._present_use()
        is_joining = use is Use.LEARNING and not self.context.journal.record.costs
        self.health.budgeting.book(use, *self.context.reporter.byte_counts(), is_setup=is_setup or is_joining)

    def _present_use(self) -> tuple[Use, bool]:
        context = self.context
        tasks = self.tasks.accepted
        if context.lifecycle is Lifecycle.UPDATING:
            return Use.OVERHEAD, True
        if tasks.current is not None and tasks.has_started:
            self._task_use = Use.LEARNING if tasks.current.backbone else Use.TRAINING
            self._is_setup_task = tasks.current.is_setup
            return self._task_use, self._is_setup_task
        if context.lifecycle in _SENDING and context.worker.busy:
            return self._task_use, self._is_setup_task
        if context.worker.busy or context.fetcher.busy:
            is_for_model = self.model_update.is_fetching or self.model_update.ready or self.evaluator.is_pending
            return Use.LEARNING, is_for_model and self.model_update.payment is Payment.SETUP
        return Use.TRAINING if self.training.is_working else Use.OVERHEAD, False

    def _memory_claim(self) -> Claim:
        """Everything but an upload needs much memory."""
        lifecycle = self.context.lifecycle
        if self.context.worker.busy and lifecycle not in _SENDING:
            return Claim.USING
        if lifecycle is not Lifecycle.IDLE:
            return Claim.NOTHING
        return Claim.NOTHING if self._next() in {None, Next.UPLOAD} else Claim.WAITING

    def _next(self) -> Next | None:
        energy = self.health.budgeting.energy
        ready = Ready(
            upload=self.uploader.next_entry() is not None,
            masks=self.mask_sums.ready,
            agent_update=self.agent_update.ready,
            model=self.model_update.ready,
            task=self.tasks.ready(may_train=not self.training.is_running),
            evaluation=self.evaluator.ready and can_pay(self.model_update.payment, energy),
            test=self.evaluator.is_done and self.tester.is_due,
            timing=self.model_update.is_comparison_due and not self.health.power.is_once,  # or each wake would
        )
        return policy.next_work(ready, energy, is_training=self.training.is_running)

    def _start(self, chosen: Next | None) -> None:
        match chosen:
            case Next.UPLOAD if entry := self.uploader.next_entry():
                self.uploader.start(entry)
            case Next.MASKS:
                self.mask_sums.start()
            case Next.AGENT_UPDATE:
                self.agent_update.start()
            case Next.MODEL:
                energy = self.health.budgeting.energy
                self.model_update.start(energy, partial(self.evaluator.adapt_offered, lacks_energy=energy.is_lacking))
            case Next.TASK:
                self.tasks.start()
            case Next.EVALUATION:
                self.evaluator.start(lacks_energy=self.health.budgeting.energy.is_lacking)
            case Next.TEST:
                self.tester.start()
            case Next.TIMING:
                self.model_update.compare()
