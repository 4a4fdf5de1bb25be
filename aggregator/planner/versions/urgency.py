"""How urgent sums and scores are for a device on a budget."""

from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, auto


class Urgency(Enum):
    """What an offer tells a device that keeps its budget."""

    LABELS = auto()
    """It brings new labels to a model, and is never declined for energy."""
    SETUP = auto()
    """It is needed once, to reach the rung that the budget allows."""
    MAY_WAIT = auto()


@dataclass(frozen=True, slots=True)
class BudgetedDevice:
    """A device with a budget. `rungs` are those that it runs or waits for. Only one that is online `lacks_energy`."""

    name: str
    rungs: Collection[str]
    pictures: int = 0
    joined_at: float = 0.0
    keeps_budget: bool = True
    lacks_energy: bool = False


@dataclass(frozen=True, slots=True)
class Target:
    """The version that work is for.

    Attributes:
        is_first: whether it is released, or its rung has no released version that devices could run.
        made_at: when its backbone was made.
    """

    rung: str
    is_top: bool = False
    carries_labels: bool = False
    is_first: bool = False
    is_measured: bool = False
    is_trained: bool = False
    made_at: float = 0.0


def of_sums(device: BudgetedDevice, target: Target, *, has_sums: bool, labelled_at: float) -> Urgency:
    """A device that `has_sums` for the backbone has its features, and only looks at new pictures.

    `labelled_at` is when its present labels first arrived, for any backbone; infinity if they have not.
    """
    is_own = target.rung in device.rungs and target.is_first
    if has_sums:
        return Urgency.LABELS if target.carries_labels or is_own else Urgency.MAY_WAIT
    was_left_out = target.is_trained and target.is_measured and device.joined_at < target.made_at
    if is_own and not (target.is_top or was_left_out):  # being left out may recur with every training
        return Urgency.SETUP
    needs_labels = target.carries_labels and (target.is_top or is_own)
    return Urgency.LABELS if needs_labels and labelled_at > target.made_at else Urgency.MAY_WAIT


def of_score(device: BudgetedDevice, target: Target, *, has_scored: bool) -> Urgency:
    """A device moves to a lower rung once that is measured, and has been compared with the top rung."""
    if has_scored or target.is_measured or not target.is_first:
        return Urgency.MAY_WAIT
    is_needed = any(rung != target.rung for rung in device.rungs) if target.is_top else target.rung in device.rungs
    return Urgency.SETUP if is_needed else Urgency.MAY_WAIT
