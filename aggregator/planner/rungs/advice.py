"""What every screen advises about a device's energy: which budget it needs, and what each rung saves."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from math import log
from typing import Final

from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.budgets import expected_waiting_j
from bitfleet.aggregator.planner.inputs import DeviceState
from bitfleet.aggregator.planner.records import Alternative, DeviceChoice, Saving
from bitfleet.aggregator.planner.rungs import reasons
from bitfleet.aggregator.planner.rungs.options import EQUAL, Common, Member
from bitfleet.aggregator.planner.rungs.reasons import PINNED, PREPARING, Code, at_least
from bitfleet.protocol.costs.budget import J_PER_WH, LEAST_LOOKS, smallest_budget_j
from bitfleet.protocol.costs.cost_model import Source, daily_j
from bitfleet.protocol.costs.limits import ENERGY
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import RungNamer, precision_of

# --- the smallest budget that works, and the one that avoids a large loss of accuracy ---
# Both follow from what each precision would cost a device, and never from the budget that it has.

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
    kept = choice.alternative(_held_at(device, choice, precision) or _settled_on(device, choice, precision))
    return _cheapest_budget(device, choice, [kept] if kept else choice.alternatives, inferences)


def _held_at(device: DeviceState, choice: DeviceChoice, precision: str) -> str:
    """Name the rung that an operator keeps a device at, by a pin or by fixing it."""
    return precision if choice.code in PINNED else device.fixed_rung


def _settled_on(device: DeviceState, choice: DeviceChoice, precision: str) -> str:
    """Name the rung that an agent without `keeps-budget` would not leave for a small saving.

    Other advice has the room for that.
    """
    is_settled = choice.code in {Code.NOTHING_FITS, Code.NEARLY_FITS} and list(choice.why["limits"]) == [ENERGY]
    return precision if is_settled and not budgets.keeps_budget(device) else ""


def _budget_without_loss(device: DeviceState, choice: DeviceChoice, precision: str) -> Advice | None:
    """Return the smallest budget for a rung that is close to the best. None unless the budget rules all of them out."""
    chosen = choice.alternative(precision)
    if chosen is None or not chosen.lost_points or _held_at(device, choice, precision) or choice.code in PREPARING:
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
    rounds_j = min((each.uplink_j + each.training_j for each in choice.ways), default=0.0)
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


def with_overhead(device: DeviceState, precision: str, choice: DeviceChoice) -> DeviceChoice:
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
    if device.fixed_rung and choice.is_made and choice.code not in PINNED and device.fixed_rung != choice.wants:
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


# --- what a rung saves against the top rung, credited to its fewer pixels, to its fewer bits, or to both ---

LEAST_MJ: Final = 1e-6
"""A device may report any energy, and ratios must stay finite."""
_BEST_FIRST: Final = (Source.MEASURED, Source.MODELLED, Source.PREDICTED)


def savings(common: Common, member: Member, top: Precision, rungs: Sequence[Precision]) -> list[Saving]:
    """Split the saving of each rung below the top.

    One rung of each size, preferably one that the device has run, tells what that size saves. Whatever another rung of
    the same size saves beyond that is due to its bits.
    """
    costs = common.inferences(member)
    top_cost = costs[str(top)]
    lower = [each for each in rungs if each != top and each.activation_bits <= 8 and common.arithmetic[str(each)] <= 1]
    by_size = dict[float, float]()
    found = {}
    for rung in sorted(lower, key=lambda each: costs[str(each)].source is Source.PREDICTED):
        name = str(rung)
        factor = max(LEAST_MJ, top_cost.energy_mj) / max(LEAST_MJ, costs[name].energy_mj)
        size = common.arithmetic[name]
        if precision_of(rung) == top:
            by_size[size] = factor
        elif size not in by_size:
            of_size = common.relative_sizes[name]
            by_size[size] = factor ** _share_of_pixels(of_size, common.relative_times(member.kernels)[name])
        found[rung] = Saving(
            precision=name,
            against=str(top),
            by_pixels=round(by_size[size], 3),
            by_bits=round(factor / by_size[size], 3),
            of_file=round(common.file_bytes[str(top)] / common.file_bytes[name], 3),
            source=max(top_cost.source, costs[name].source, key=_BEST_FIRST.index).value,
        )
    return [found[each] for each in lower]


def _share_of_pixels(of_size: float, relative_time: float) -> float:
    """Return the pixels' share of a predicted saving. Savings multiply, so it is a share of the logarithm."""
    return log(of_size) / log(relative_time) if of_size < 1 else 0.0


def describe_savings(choice: DeviceChoice, named: RungNamer = str) -> Iterator[str]:
    """Yield a sentence for each rung below the top."""
    for each in choice.savings:
        file = f" Fewer bits make its file {each.of_file:.1f}× smaller." if _saves(each.of_file) else ""
        yield f"{named(each.precision)} takes {_energy(each, named)}.{file}"


def _energy(saving: Saving, named: RungNamer) -> str:
    factor = saving.by_pixels * saving.by_bits
    less = f"less energy than {named(saving.against)} ({saving.source})"
    if not _saves(factor):
        return f"no {less}"
    if _saves(saving.by_pixels) and _saves(saving.by_bits):
        cause = f"about {saving.by_pixels:.1f}× from fewer pixels, and {saving.by_bits:.1f}× from fewer bits"
    elif saving.by_pixels > saving.by_bits:
        cause = "all from fewer pixels"
    else:
        cause = "all from fewer bits"
    return f"{factor:.1f}× {less}, {cause}"


def _saves(factor: float) -> bool:
    return factor > 1 + EQUAL
