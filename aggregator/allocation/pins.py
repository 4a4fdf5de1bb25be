"""Keep a device on one rung whatever its limits: it is fixed, or the next is not ready."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from bitfleet.aggregator.allocation.decisions import Decision, against, with_reason
from bitfleet.aggregator.allocation.objections import BEHIND, UNMEASURED, WITHDRAWN, Objection
from bitfleet.aggregator.allocation.options import Member
from bitfleet.aggregator.allocation.reasons import Code, Reason
from bitfleet.protocol.costs.budget import BURST_S
from bitfleet.protocol.costs.limits import ENERGY
from bitfleet.protocol.model.precision import Precision

LONGEST_WAIT_S: Final = BURST_S
"""A rung may never arrive, as in a paused job. The device then takes the best that exists."""
_SOON_GONE: Final = frozenset({UNMEASURED, BEHIND, WITHDRAWN})
"""A rung that has to be fine-tuned first takes too long, and may never be useful."""


def with_fixed_rung(member: Member, fixed: str, own: Precision | None) -> Member:
    """Pin a device to its fixed rung, or to its `own` until that is ready."""
    if own is None or fixed in map(str, member.precisions):
        return replace(member, pinned=fixed)
    return staying_on(member, own)


def staying_on(member: Member, own: Precision) -> Member:
    """Pin a device to the rung that it runs, which the ladder need not list."""
    precisions = tuple(dict.fromkeys([*member.precisions, own]))
    return replace(member, precisions=precisions, pinned=str(own))


def as_fixed(decision: Decision, member: Member, fixed: str) -> Decision:
    option = decision.option
    if str(option.precision) != fixed:
        return with_reason(decision, Reason(Code.AWAITS_FIXED, fixed))
    if broken := member.limits.broken(option.needs):
        return with_reason(decision, against(Code.FIXED_EXCEEDS, member, option, broken[0]))
    return with_reason(decision, Reason(Code.FIXED))


def is_first_choice(decision: Decision, runs: str) -> bool:
    """Whether the rung that a device `runs` is the highest that fits, so that only accuracy can take it elsewhere."""
    choice = decision.choice
    return choice.wants.split()[:1] == [runs] and any(
        need.precision == runs and not need.exceeds for need in choice.needs
    )


def would_pass_through(decision: Decision, objections: Mapping[str, Objection]) -> bool:
    """Whether a device would soon leave the chosen rung too, for one that is being prepared."""
    return any(objections.get(name) in _SOON_GONE for name in decision.choice.wants.split())


def can_wait(staying: Decision, member: Member) -> bool:
    """Whether energy is all that a device lacks on its rung. An hour's excess of that is harmless."""
    return set(member.limits.broken(staying.option.needs)) <= {ENERGY}
