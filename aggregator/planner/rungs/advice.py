"""The budgets that every screen advises: the smallest that works, and the one that avoids a large loss of accuracy.

Both follow from what each precision would cost a device, and never from the budget that it has.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.budgets import expected_waiting_j
from bitfleet.aggregator.planner.inputs import DeviceState
from bitfleet.aggregator.planner.records import Alternative, DeviceChoice
from bitfleet.aggregator.planner.rungs import reasons
from bitfleet.aggregator.planner.rungs.reasons import PREPARING, Code, at_least
from bitfleet.protocol.costs.budget import J_PER_WH, LEAST_LOOKS, smallest_budget_j
from bitfleet.protocol.costs.cost_model import Source, daily_j
from bitfleet.protocol.costs.limits import ENERGY
from bitfleet.protocol.model.rungs import RungNamer

PREDICTION_MARGIN: Final = 1.5
"""A precision that a device has not run may take this many times its predicted energy. Predictions for a type of
board are rougher than those from its own timings."""


@dataclass(frozen=True, slots=True)
class Advice:
    """A budget of `j_per_day` above idle power. With `idle_wh`, it is shown for the whole board."""

    j_per_day: float
    idle_wh: float = 0.0
    is_predicted: bool = False

    def __str__(self) -> str:
        budget = as_budget(self.j_per_day, self.idle_wh)
        return f"{budget} (predicted, with a margin)" if self.is_predicted else budget


def smallest_budget(device: DeviceState) -> Advice | None:
    """Return the smallest budget that works at a device's present charge. None if none does."""
    return _smallest_budget(device, device.choice, device.precision)


def _smallest_budget(device: DeviceState, choice: DeviceChoice, precision: str) -> Advice | None:
    inferences = choice.inferences_per_day
    if budgets.paces_itself(device):
        inferences = min(max(1, inferences), LEAST_LOOKS) if budgets.sleeps(device) else LEAST_LOOKS
    kept = choice.alternative(device.fixed_rung or _settled_on(device, choice, precision))
    return _cheapest_budget(device, choice, [kept] if kept else choice.alternatives, inferences)


def _settled_on(device: DeviceState, choice: DeviceChoice, precision: str) -> str:
    """Name the rung that an older agent would not leave for a small saving. Other advice has the room for that."""
    is_settled = choice.code in {Code.NOTHING_FITS, Code.NEARLY_FITS} and list(choice.why["limits"]) == [ENERGY]
    return precision if is_settled and not budgets.keeps_budget(device) else ""


def _budget_without_loss(device: DeviceState, choice: DeviceChoice, precision: str) -> Advice | None:
    """Return the smallest budget for a rung that is close to the best. None unless the budget rules all of them out."""
    chosen = choice.alternative(precision)
    if chosen is None or not chosen.lost_points or device.fixed_rung or choice.code in PREPARING:
        return None
    accurate = [each for each in choice.alternatives if each.accuracy_source == "rated" and not each.lost_points]
    if not all(each.exceeds for each in accurate):
        return None
    return _cheapest_budget(device, choice, accurate, choice.inferences_per_day)


def _cheapest_budget(
    device: DeviceState, choice: DeviceChoice, needs: Iterable[Alternative], inferences: int
) -> Advice | None:
    """Return the budget for the cheapest of these precisions that nothing but energy stands against."""
    info = device.info_or_blank
    reachable = (each for each in needs if not each.is_doubtful and set(each.exceeds) <= {ENERGY})
    cheapest = min(reachable, key=partial(_picture_mj, device), default=None)
    if cheapest is None or not info.budget_share:
        return None
    rounds_j = min((way.uplink_j + way.training_j for way in choice.ways), default=0.0)
    needed_j = daily_j(_picture_mj(device, cheapest), inferences) + rounds_j
    waiting_j = expected_waiting_j(device)
    if budgets.keeps_budget(device):
        needed_j = smallest_budget_j(waiting_j, needed_j)
    is_predicted = cheapest.source == Source.PREDICTED or waiting_j != budgets.measured_waiting_j(device)
    return Advice(needed_j / info.budget_share, _idle_j(device) / J_PER_WH, is_predicted)


def _picture_mj(device: DeviceState, need: Alternative) -> float:
    margin = PREDICTION_MARGIN if need.source == Source.PREDICTED else 1.0
    return margin * need.energy_mj + budgets.reading_mj_of(device, need)


def _idle_j(device: DeviceState) -> float:
    """Return the idle power that counts against a day's budget."""
    return budgets.idle_j(device) if budgets.budget_of(device).includes_idle else 0.0


def with_upkeep(device: DeviceState, precision: str, choice: DeviceChoice) -> DeviceChoice:
    """Complete a new choice with what follows from the budgets that would be advised."""
    advised = _smallest_budget(device, choice, precision) if choice.is_made else None
    if advised is None:
        return choice
    chosen = choice.alternative(precision) or Alternative()
    looks_less_often = budgets.paces_itself(device) and list(chosen.exceeds) == [ENERGY]
    if looks_less_often and (_adapts_sleep(device) or _has_at_least(device, advised)):
        choice |= DeviceChoice(feasible=True)
    if _budget_without_loss(device, choice, precision):
        choice |= DeviceChoice(has_large_loss=True)
    return choice | DeviceChoice(smallest_j_per_day=advised.j_per_day)


def fits_no_precision(device: DeviceState) -> bool:
    return ENERGY in unmet_limits(device)


def unmet_limits(device: DeviceState) -> Sequence[str]:
    """Name the limits that a device exceeds, unless a rung that fits is being prepared, and is likely to be useful."""
    chosen = device.choice.alternative(device.precision)
    if chosen is None:
        return ()
    awaited = device.choice.awaited(device.precision)
    return chosen.exceeds if awaited is None or awaited.is_doubtful else ()


def is_too_small(device: DeviceState) -> bool:
    """Whether the device's budget is below the smallest that works."""
    if budgets.budget_of(device).is_mains:
        return False
    if _adapts_sleep(device) or not budgets.keeps_budget(device):
        return fits_no_precision(device)
    advised = smallest_budget(device)
    return advised is not None and not _has_at_least(device, advised)


def _adapts_sleep(device: DeviceState) -> bool:
    return budgets.budget_of(device).includes_idle and budgets.sleeps(device)


def _has_at_least(device: DeviceState, advised: Advice) -> bool:
    return round(budgets.budget_of(device).j_per_day - _idle_j(device) - advised.j_per_day, 6) >= 0


def smallest(device: DeviceState, spent_j: float = 0.0) -> str:
    """Format the smallest budget that works and covers `spent_j`, in the unit of the present one. Empty if unknown."""
    advised = smallest_budget(device)
    if advised is None:
        return ""
    as_spent = Advice(smallest_budget_j(0.0, spent_j - _idle_j(device)), advised.idle_wh)
    return str(max(advised, as_spent, key=lambda each: each.j_per_day))


def as_budget(needed_j: float, idle_wh: float) -> str:
    return f"{at_least(idle_wh + needed_j / J_PER_WH)} Wh a day" if idle_wh else f"{at_least(needed_j)} J/day"


def describe_loss(device: DeviceState, named: RungNamer = str) -> str:
    """Say how much accuracy a device's budget costs it, and which budget would not. Empty unless that is much."""
    chosen = device.choice.alternative(device.precision)
    advised = _budget_without_loss(device, device.choice, device.precision)
    if chosen is None or advised is None:
        return ""
    return reasons.large_loss(named(chosen.precision), chosen.lost_points, str(advised))


def clauses(device: DeviceState, named: RungNamer = str) -> list[str]:
    """Return the sentences that follow the reason for a device's choice."""
    choice = device.choice
    found = []
    if device.fixed_rung and choice.is_made and device.fixed_rung != choice.wants:
        found.append(reasons.ignored_fixed_rung(named(device.fixed_rung)))
    if budgets.budget_of(device).is_mains:
        return found
    if device.info_or_blank.budget_share < 1:
        found.append(reasons.low_battery(device.info.budget_share))
    if choice.code in PREPARING:
        return found
    if is_too_small(device) and (advised := smallest(device)):
        found.append(reasons.describe_smallest_budget(advised, fits=choice.feasible))
    if loss := describe_loss(device, named):
        found.append(f"{loss}.")
    day = budgets.planned_day(device)
    is_limited = any(ENERGY in need.exceeds for need in choice.alternatives)
    if day and is_limited and day.reading.joules > day.network.joules and not device.info.camera:
        found.append(reasons.READING_DOMINATES)
    return found
