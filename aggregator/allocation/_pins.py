"""Keep a device on one rung whatever its limits: it is fixed, or the next is not ready."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from aggregator.allocation._decisions import Decision, against, with_reason
from aggregator.allocation._reasons import Code, Reason
from aggregator.allocation.limits import ENERGY
from aggregator.allocation.objections import BEHIND, UNMEASURED, WITHDRAWN, Objection
from aggregator.allocation.options import Member
from protocol.costs.budget import BURST_S

LONGEST_WAIT_S: Final = BURST_S
"""A rung may never arrive, as in a paused job. The device then takes the best that exists."""
_SOON_GONE: Final = frozenset({UNMEASURED, BEHIND, WITHDRAWN})
"""A rung that has to be fine-tuned first takes too long, and may never be useful."""


def with_fixed_rung(member: Member, fixed: str, runs: str) -> Member:
    """Pin a device to its fixed rung, or to the one that it `runs` until that is ready."""
    return replace(member, pinned=fixed if fixed in map(str, member.precisions) else runs)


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


def would_pass_through(decision: Decision, runs: str, objections: Mapping[str, Objection]) -> bool:
    """Whether a device would leave the rung that it `runs` for one that it will soon leave too.

    It waits only if energy is all that it lacks, since an hour's excess is harmless.
    """
    choice = decision.choice
    own = next((need for need in choice.needs if need.precision == runs), None)
    if own is None or not set(own.exceeds) <= {ENERGY}:
        return False
    return any(objections.get(name) in _SOON_GONE for name in choice.wants.split())
