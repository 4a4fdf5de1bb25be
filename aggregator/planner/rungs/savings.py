"""Credit what a rung saves against the top rung to its fewer pixels, to its fewer bits, or to both."""

from collections.abc import Iterator, Sequence
from math import log
from typing import Final

from bitfleet.aggregator.planner.records import DeviceChoice, Saving
from bitfleet.aggregator.planner.rungs.options import EQUAL, Common, Member
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import RungNamer, precision_of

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


def credited(choice: DeviceChoice, named: RungNamer = str) -> Iterator[str]:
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
