"""Whether an offer is accepted, queued or declined, and how long it counts."""

from enum import Enum, auto
from typing import Final

from bitfleet.edge.agent.policy import payment
from bitfleet.edge.agent.policy.snapshot import Energy, Tasks
from bitfleet.protocol.wire.messages import Offer, RoundState
from bitfleet.protocol.wire.tasks import is_background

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
    if payment.can_save_up(offer, energy):
        return energy.credit is None or energy.credit.left_j > 0
    return payment.can_pay(payment.of_task(offer, energy), energy)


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
    if payment.can_pay(payment.of_task(offer, energy), energy):  # the task was only sized for its former budget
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
