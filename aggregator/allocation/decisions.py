"""A decision for one device, and the reasons that take their figures from its options."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from bitfleet.aggregator.allocation.limits import contradiction
from bitfleet.aggregator.allocation.options import Member, Option
from bitfleet.aggregator.allocation.over_budget import passed_over
from bitfleet.aggregator.allocation.reasons import Code, Reason
from bitfleet.aggregator.allocation.wording import MEASURES_LOWER, describe
from bitfleet.aggregator.storage.records import DeviceChoice
from bitfleet.protocol.costs.inference import Source
from bitfleet.protocol.costs.limits import ENERGY, LATENCY


@dataclass(frozen=True, slots=True)
class Decision:
    """A device's option and the reason for it. `feasible` is False if its or the fleet's limits are exceeded."""

    option: Option
    reason: str
    inputs: Mapping[str, Any]
    feasible: bool

    @property
    def choice(self) -> DeviceChoice:
        return DeviceChoice.view(dict(self.inputs))


def with_choice(decision: Decision, changes: DeviceChoice) -> Decision:
    return replace(decision, inputs=(decision.choice | changes).stored)


def with_reason(decision: Decision, reason: Reason) -> Decision:
    why = asdict(reason) | {"code": reason.code.value, "limits": list(reason.limits)}  # as the database returns it
    return replace(with_choice(decision, DeviceChoice(why=why)), reason=describe(reason, decision.option.named))


def best(member: Member) -> Reason:
    limit_j = member.limits.j_per_day
    return Reason(Code.BEST) if limit_j is None else Reason(Code.BEST, limits=(ENERGY,), allowed=limit_j)


def against(code: Code, member: Member, option: Option, limit: str) -> Reason:
    """Compare what an option needs with one of the device's limits."""
    allowed = member.limits.by_name[limit]
    is_predicted = limit in {ENERGY, LATENCY} and option.source is Source.PREDICTED
    return Reason(code, str(option.precision), (limit,), option.needs[limit] or 0.0, allowed, is_predicted)


def nothing_fits(member: Member, options: Sequence[Option], closest: Option) -> Reason:
    """Name the limits that no option satisfies together, and a cheaper option that has measured worse."""
    limits = contradiction(member.limits, [each.needs for each in options]) or member.limits.broken(closest.needs)
    reason = replace(against(Code.NOTHING_FITS, member, closest, limits[0]), rung="", limits=limits)
    cheaper = passed_over(member, options, closest)
    return replace(reason, rung=str(cheaper.precision), detail=MEASURES_LOWER) if cheaper else reason
