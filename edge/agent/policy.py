"""Decides what a device works on, within its budget: pure functions over a snapshot, without files or clock.

The rest of `edge.agent` fills in the snapshot, and carries out the decisions.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final, Self

from bitfleet.edge.system.credit import RESERVE, Credit, has_surplus, may_learn
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.wire.messages import Cost, ModelOffer, Offer, RoundState
from bitfleet.protocol.wire.tasks import is_background, is_tuning

# --- The snapshot ---


@dataclass(frozen=True, slots=True)
class Energy:
    """What the device may spend.

    Attributes:
        credit: None on mains power.
        training_budget_j: None unless training has a budget of its own, of which a day has taken `trained_j`.
        is_lacking: whether learning that can wait does so.
        sleeps: whether the agent leaves as soon as it has nothing to do.
    """

    credit: Credit | None = None
    training_budget_j: float | None = None
    trained_j: float = 0.0
    is_lacking: bool = False
    sleeps: bool = False

    def with_credit(self, credit: Credit | None) -> Self:
        return replace(self, credit=credit, is_lacking=not may_learn(credit, has_begun=not self.is_lacking))

    @property
    def has_budget(self) -> bool:
        """Whether the device or its training has a limit."""
        return self.credit is not None or self.training_j_per_day < MAINS_J_PER_DAY

    @property
    def training_j_per_day(self) -> float:
        """The budget that training is paid from."""
        if self.training_budget_j is not None:
            return self.training_budget_j
        return self.credit.limit.budget.j_per_day if self.credit else MAINS_J_PER_DAY


@dataclass(frozen=True, slots=True)
class Tasks:
    """The accepted offers: the `current` one, which may have others queued behind it, and one in the background."""

    current: Offer | None = None
    has_started: bool = False
    has_queue: bool = False
    training: Offer | None = None


@dataclass(frozen=True, slots=True)
class Run:
    """An accepted task.

    Attributes:
        accepted_j_per_day: `Energy.training_j_per_day` when it was accepted.
        left_s: until its deadline.
        is_held: whether it waits for energy now, and `was_held` whether it ever did.
    """

    offer: Offer
    accepted_j_per_day: float
    progress: float = 0.0
    left_s: float = 0.0
    is_held: bool = False
    was_held: bool = False


@dataclass(frozen=True, slots=True)
class Installed:
    """The model that the device runs."""

    version: int
    rung: str


@dataclass(frozen=True, slots=True)
class Ready:
    """The work that could start now."""

    upload: bool = False
    masks: bool = False
    agent_update: bool = False
    model: bool = False
    task: bool = False
    evaluation: bool = False
    test: bool = False
    timing: bool = False


@dataclass(frozen=True, slots=True)
class Foreground:
    """What the agent does besides training in the background.

    Attributes:
        is_gated: whether heat, quiet hours or a low battery stop all work.
        is_timing: whether it measures a model, which other work would disturb.
    """

    is_gated: bool = False
    is_timing: bool = False
    is_computing: bool = False
    is_updating: bool = False
    task: Offer | None = None


# --- How each piece of work is paid for ---


class Payment(Enum):
    """Where the energy for a piece of work comes from."""

    SETUP = auto()
    """It is needed once, to join or to reach a rung. It is neither refused nor counted."""
    OVERDRAFT = auto()
    """It is never refused, but counted."""
    LEARNING = auto()
    """From what answers leave."""
    TRAINING = auto()
    """From what answers and learning leave, or from a training budget."""
    SPARE_TRAINING = auto()
    """The same with a reserve, for a round that richer devices can finish alone."""

    @property
    def is_training(self) -> bool:
        return self in {Payment.TRAINING, Payment.SPARE_TRAINING}


def payment_for_task(offer: Offer, energy: Energy) -> Payment:
    if offer.is_setup:
        return Payment.SETUP
    if offer.backbone:
        return Payment.LEARNING if offer.may_wait else Payment.OVERDRAFT
    if offer.may_wait:
        return Payment.SPARE_TRAINING
    has_battery = energy.credit is not None and energy.credit.limit.budget.includes_idle
    if is_tuning(offer) or has_battery or energy.training_budget_j is not None:
        return Payment.TRAINING
    return Payment.OVERDRAFT  # a fleet that trains from scratch has no other way to learn labels


def payment_for_model(
    offer: ModelOffer, installed: Installed | None, costs: Iterable[Cost], labelled_in: int
) -> Payment:
    """`costs` are of the rungs that the device has run. Versions from `labelled_in` on have its newest labels."""
    energy_mj = {cost.precision: cost.energy_mj for cost in costs}
    if offer.precision not in energy_mj:
        return Payment.SETUP
    if installed is None or installed.version < labelled_in:
        return Payment.OVERDRAFT
    if offer.is_pinned or not offer.held_out:  # the latter withdraws a model, or was trained from scratch
        return Payment.OVERDRAFT
    saves_energy = energy_mj[offer.precision] < energy_mj.get(installed.rung, 0.0)
    return Payment.OVERDRAFT if saves_energy else Payment.LEARNING


def can_pay(payment: Payment, energy: Energy, *, has_begun: bool = False) -> bool:
    if payment is Payment.LEARNING:
        return not energy.is_lacking
    if not payment.is_training:
        return True
    if energy.training_budget_j is not None:
        return energy.trained_j < energy.training_budget_j
    reserve = RESERVE if payment is Payment.SPARE_TRAINING else 0.0
    return has_surplus(energy.credit, has_begun=has_begun, reserve=reserve)


def _can_save_up(offer: Offer, energy: Energy) -> bool:
    """Whether a task can wait for energy. A training budget that is used up would not return within the round."""
    return is_background(offer) and not (offer.may_wait or energy.sleeps) and energy.training_budget_j is None


# --- Whether an offer is accepted, queued or declined, and how long it counts ---

ACCEPTING: Final = frozenset({"planned", "offered", "collecting", "extended", "starved"})
"""Phases of a round in which an update still counts."""
TRAINING_RETRY_S: Final = 600.0
"""The shortest delay after declining a training. Each offer may cost the fleet a round."""

Subject = tuple[str, bytes, bool]


class Admission(Enum):
    """The answer to an offer."""

    RESEND = auto()
    """It is done, and its update may have been lost."""
    RENEW = auto()
    """It was accepted before. Its deadline starts again."""
    BUSY = auto()
    GATED = auto()
    NO_ENERGY = auto()
    QUEUE = auto()
    ACCEPT = auto()
    """It takes the place of a task that has not started, or of the training in the background."""


def admit(offer: Offer, tasks: Tasks, energy: Energy, *, is_done: bool, is_gated: bool) -> Admission:
    if is_done:
        return Admission.RESEND
    same = tasks.training if is_background(offer) else tasks.current
    if same is not None and same.task == offer.task:
        return Admission.RENEW
    if in_the_way(offer, tasks) is not None:
        return Admission.BUSY
    if is_gated:
        return Admission.GATED
    if not _has_energy(offer, energy):
        return Admission.NO_ENERGY
    return Admission.QUEUE if _must_queue(offer, tasks) else Admission.ACCEPT


def _has_energy(offer: Offer, energy: Energy) -> bool:
    """A training may also begin with a pause, unless the device is in debt."""
    if _can_save_up(offer, energy):
        return energy.credit is None or energy.credit.left_j > 0
    return can_pay(payment_for_task(offer, energy), energy)


def in_the_way(offer: Offer, tasks: Tasks) -> Offer | None:
    """Return the task because of which an offer must be declined."""
    if is_background(offer):
        return None
    if tasks.training is not None and not offer.backbone:  # two trainings would share their files
        return tasks.training
    if tasks.current is None or not tasks.has_started:
        return None
    return None if outlasts_round(offer) and outlasts_round(tasks.current) else tasks.current


def _must_queue(offer: Offer, tasks: Tasks) -> bool:
    if not outlasts_round(offer):
        return False
    if tasks.current is None:
        return tasks.has_queue
    return outlasts_round(tasks.current) and (tasks.has_started or subject(tasks.current) != subject(offer))


def energy_retry_s(offer: Offer, energy: Energy) -> float:
    """A delay after sums would hold up labels too. `Birth.lacks_energy` tells the aggregator when to ask again.

    A round that `may_wait` goes on without the device, so asking again costs the fleet nothing.
    """
    if offer.backbone or offer.may_wait:
        return 0.0
    if can_pay(payment_for_task(offer, energy), energy):  # the task was only sized for its former budget
        return 0.0
    if energy.credit is None or energy.training_budget_j is not None:
        return TRAINING_RETRY_S
    return max(TRAINING_RETRY_S, energy.credit.refill_s)


def outlasts_round(offer: Offer) -> bool:
    """Sums and scores count after their round has closed, unless they are masked for it."""
    return bool(offer.backbone) and not offer.helpers


def subject(offer: Offer) -> Subject:
    """Of two offers with the same subject, only the newer one is needed."""
    return offer.job, offer.backbone, bool(offer.held_out)


def is_over(offer: Offer, state: RoundState) -> bool:
    """Whether a task has ended with its round."""
    if state.job != offer.job or outlasts_round(offer) or is_background(offer):
        return False
    return _accepting_round(state) > offer.round


def labelled_in(done: Offer, state: RoundState | None, before: int) -> int:
    """Return the first version that can have the device's newest labels, after a task is `done`."""
    if not done.backbone or done.held_out or done.may_wait:
        return before
    if state is None or state.job != done.job:
        return done.round
    return max(done.round, _accepting_round(state))


def _accepting_round(state: RoundState) -> int:
    return state.round if state.phase in ACCEPTING else state.round + 1


# --- When the rest of a task's flips is left for later (BF-250) ---
# The aggregator then asks for them again.


def postpones_flips(running: Offer, queued: Iterable[Offer], *, has_new_rung: bool) -> bool:
    """Flips make way for a new rung. Those of a backbone's first sums do not, because it is validated with them."""
    if not running.most_turned or _asks_first_sums(running):
        return False
    return has_new_rung or any(offer.is_setup or _asks_first_sums(offer) for offer in queued)


def _asks_first_sums(offer: Offer) -> bool:
    return any(not (stored.plain or stored.flipped) for stored in offer.stored_sums)


# --- What comes next, and whether running work goes on, pauses or ends ---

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
    TEST = auto()
    TIMING = auto()

    @property
    def is_urgent(self) -> bool:
        """Whether it interrupts an evaluation."""
        return self not in {Next.EVALUATION, Next.TEST, Next.TIMING}


def next_work(ready: Ready, energy: Energy, *, is_training: bool) -> Next | None:
    most_urgent_first = {
        Next.UPLOAD: ready.upload,
        Next.MASKS: ready.masks,  # a whole round waits for them
        Next.AGENT_UPDATE: ready.agent_update and not is_training,  # a restart would lose the training
        Next.MODEL: ready.model,
        Next.TASK: ready.task,
        Next.EVALUATION: ready.evaluation,
        Next.TEST: ready.test and can_pay(Payment.LEARNING, energy),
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
    paid_from = payment_for_task(run.offer, energy)
    if paid_from.is_training:
        return _steer_training(run, paid_from, energy)
    return Course.STOP if stops_features(paid_from, energy, run.progress) else Course.GO_ON


def stops_features(paid_from: Payment, energy: Energy, progress: float) -> bool:
    """Each attempt caches some features, so that a small budget gets through all of them in time."""
    return 0 < progress < 1 and not can_pay(paid_from, energy)


def _steer_training(run: Run, paid_from: Payment, energy: Energy) -> Course:
    is_lowered = energy.training_j_per_day < run.accepted_j_per_day
    is_late = run.was_held and run.left_s <= LAST_SHARE * run.offer.deadline_s
    if is_lowered or is_late:
        return Course.FINISH if run.progress else Course.STOP
    if can_pay(paid_from, energy, has_begun=not run.is_held):
        return Course.GO_ON
    is_worth_a_pause = run.progress < NEARLY_DONE and _can_save_up(run.offer, energy)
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


# --- Who has the memory, on a board that has too little for the training and other work ---

FOLLOW_UP_S: Final = 10.0
"""A label brings sums, a model and an evaluation. Waiting this long for the next saves swapping for each."""


class Claim(Enum):
    """What the work in the foreground needs of the memory."""

    NOTHING = auto()
    WAITING = auto()
    USING = auto()


@dataclass(frozen=True, slots=True)
class Training:
    """The state of the training.

    Attributes:
        can_run: whether only the memory could hold it up, and not energy or heat, for example.
        holds_memory: whether it has started, and is not swapped out.
    """

    can_run: bool
    has_started: bool
    holds_memory: bool


@dataclass(frozen=True, slots=True)
class MemoryTurn:
    """Other work goes first. The training then runs for as long as it has waited, up to `LONGEST_PAUSE_S`.

    Attributes:
        since_s: when the turn began. That of the foreground begins when the memory is free.
        claimed_s: when the foreground last had work.
        owed_s: the least length of the training's turn.
    """

    is_for_training: bool = True
    since_s: float = 0.0
    claimed_s: float = 0.0
    owed_s: float = 0.0

    def admits_work(self, training: Training, now_s: float) -> bool:
        """Whether new work may start in the foreground."""
        if self.is_for_training or training.holds_memory:
            return False
        return not training.can_run or now_s - self.since_s < LONGEST_PAUSE_S

    def after(self, claim: Claim, training: Training, now_s: float) -> Self:
        lasted_s = now_s - self.since_s
        if self.is_for_training:
            may_end = lasted_s >= self.owed_s or not training.can_run
            if claim is Claim.USING or (claim is Claim.WAITING and may_end):
                return type(self)(is_for_training=False, since_s=now_s, claimed_s=now_s)
            return self
        if claim is Claim.WAITING and training.holds_memory:
            return replace(self, since_s=now_s, claimed_s=now_s)
        claimed_s = self.claimed_s if claim is Claim.NOTHING else now_s
        is_idle = claim is Claim.NOTHING and (now_s - claimed_s >= FOLLOW_UP_S or not training.has_started)
        if training.can_run and claim is not Claim.USING and (is_idle or lasted_s >= LONGEST_PAUSE_S):
            return type(self)(since_s=now_s, owed_s=min(claimed_s - self.since_s, LONGEST_PAUSE_S))
        return replace(self, claimed_s=claimed_s)
