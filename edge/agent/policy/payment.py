"""How each piece of work is paid for, and whether the device can pay now."""

from collections.abc import Iterable
from enum import Enum, auto

from bitfleet.edge.agent.policy.snapshot import Energy, Installed
from bitfleet.edge.system.credit import RESERVE, has_surplus
from bitfleet.protocol.wire.messages import Cost, ModelOffer, Offer
from bitfleet.protocol.wire.tasks import is_background, is_tuning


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


def of_task(offer: Offer, energy: Energy) -> Payment:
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


def of_model(offer: ModelOffer, installed: Installed | None, costs: Iterable[Cost], labelled_in: int) -> Payment:
    """`costs` are of the rungs that the device has run. Versions from `labelled_in` on have its newest labels."""
    energy_mj = {cost.precision: cost.energy_mj for cost in costs}
    if offer.precision not in energy_mj:
        return Payment.SETUP
    if installed is None or installed.version < labelled_in:
        return Payment.OVERDRAFT
    if not offer.held_out:  # it withdraws a model, or was trained from scratch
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


def can_save_up(offer: Offer, energy: Energy) -> bool:
    """Whether a task can wait for energy. A training budget that is used up would not return within the round."""
    return is_background(offer) and not (offer.may_wait or energy.sleeps) and energy.training_budget_j is None
