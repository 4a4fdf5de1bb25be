"""What the device works on next, and whether running work goes on, pauses or ends."""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final, Self

from bitfleet.edge.agent.policy import payment
from bitfleet.edge.agent.policy.payment import Payment
from bitfleet.edge.agent.policy.snapshot import Energy, Foreground, Ready, Run
from bitfleet.edge.system.credit import has_surplus

LAST_SHARE: Final = 0.15
"""A training that its budget has slowed down ends when this share of its time is left, so that its update counts."""
NEARLY_DONE: Final = 0.9
"""A training that runs out of energy after this share sends what it has. A pause takes minutes."""
LONGEST_PAUSE_S: Final = 60.0
"""After yielding for this long, training takes every second turn. Steady labels could otherwise stop it for good."""


class Next(Enum):
    """The kinds of work in the foreground."""

    UPLOAD = auto()
    MASKS = auto()
    AGENT_UPDATE = auto()
    MODEL = auto()
    TASK = auto()
    EVALUATION = auto()
    TIMING = auto()

    @property
    def is_urgent(self) -> bool:
        """Whether it interrupts an evaluation."""
        return self not in {Next.EVALUATION, Next.TIMING}


def next_work(ready: Ready, energy: Energy, *, is_training: bool) -> Next | None:
    most_urgent_first = {
        Next.UPLOAD: ready.upload,
        Next.MASKS: ready.masks,  # a whole round waits for them
        Next.AGENT_UPDATE: ready.agent_update and not is_training,  # a restart would lose the training
        Next.MODEL: ready.model,
        Next.TASK: ready.task,
        Next.EVALUATION: ready.evaluation,
        Next.TIMING: ready.timing and has_surplus(energy.credit),
    }
    return next((work for work, can_start in most_urgent_first.items() if can_start), None)


class Course(Enum):
    """What becomes of a running task."""

    GO_ON = auto()
    HOLD = auto()
    """Pause until there is energy."""
    FINISH = auto()
    """End the training early, and send what it has achieved."""
    STOP = auto()
    """Decline it. Features stay in their cache."""


def steer(run: Run, energy: Energy) -> Course:
    paid_from = payment.of_task(run.offer, energy)
    if paid_from.is_training:
        return _steer_training(run, paid_from, energy)
    return Course.STOP if stops_features(paid_from, energy, run.progress) else Course.GO_ON


def stops_features(paid_from: Payment, energy: Energy, progress: float) -> bool:
    """Each attempt caches some features, so that a small budget gets through all of them in time."""
    return 0 < progress < 1 and not payment.can_pay(paid_from, energy)


def _steer_training(run: Run, paid_from: Payment, energy: Energy) -> Course:
    is_lowered = energy.training_j_per_day < run.accepted_j_per_day
    is_late = run.was_held and run.left_s <= LAST_SHARE * run.offer.deadline_s
    if is_lowered or is_late:
        return Course.FINISH if run.progress else Course.STOP
    if payment.can_pay(paid_from, energy, has_begun=not run.is_held):
        return Course.GO_ON
    is_worth_a_pause = run.progress < NEARLY_DONE and payment.can_save_up(run.offer, energy)
    return Course.HOLD if is_worth_a_pause else Course.FINISH


def steered(run: Run, course: Course) -> Run:
    is_held = course is Course.HOLD
    return replace(run, is_held=is_held, was_held=run.was_held or is_held)


class Demand(Enum):
    """What the rest of the agent needs of the processor."""

    NOTHING = auto()
    PRIORITY = auto()
    EVERYTHING = auto()


def demand_of(foreground: Foreground) -> Demand:
    if foreground.is_gated or foreground.is_timing:
        return Demand.EVERYTHING
    return Demand.PRIORITY if foreground.is_computing else Demand.NOTHING


def may_start_training(foreground: Foreground) -> bool:
    trains_already = foreground.task is not None and not foreground.task.backbone
    return not (trains_already or foreground.is_updating or foreground.is_gated)


@dataclass(frozen=True, slots=True)
class Turns:
    """Whether training makes way for other work. It earns a second of pause with each second that it runs."""

    decided_s: float
    spare_s: float = LONGEST_PAUSE_S
    is_paused: bool = False

    def after(self, demand: Demand, now_s: float) -> Self:
        elapsed_s = now_s - self.decided_s
        earned_s = -elapsed_s if self.is_paused else elapsed_s
        spare_s = min(LONGEST_PAUSE_S, max(0.0, self.spare_s + earned_s))
        is_paused = demand is Demand.EVERYTHING or (demand is Demand.PRIORITY and spare_s > 0)
        return type(self)(now_s, spare_s, is_paused)
