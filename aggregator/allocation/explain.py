"""Figures as people read them, and pieces of explanations for programs of earlier releases.

Decisions are now values (`_reasons`), which `_wording` describes.
"""

from collections.abc import Sequence

from aggregator.allocation._decisions import against, best, nothing_fits
from aggregator.allocation._reasons import Code, Reason
from aggregator.allocation._wording import apart as apart  # noqa: PLC0414
from aggregator.allocation._wording import at_least as at_least  # noqa: PLC0414
from aggregator.allocation._wording import describe
from aggregator.allocation._wording import figure as figure  # noqa: PLC0414
from aggregator.allocation.limits import ENERGY, Limits
from aggregator.allocation.options import Member, Option
from aggregator.storage.records import Alternative, DeviceInfo


def chosen(member: Member, option: Option, better: Option | None, *, kept: str = "") -> str:
    if better is None:
        return describe(best(member), option.named)
    broken = member.limits.broken(better.needs)
    return exceeds(member, better, broken[0]) if broken else kept


def exceeds(member: Member, option: Option, limit: str) -> str:
    return describe(against(Code.BETTER_EXCEEDS, member, option, limit), option.named)


def stays(option: Option, better: Option) -> str:
    return describe(Reason(Code.SMALL_GAIN, str(better.precision)), option.named)


def lacks_room(member: Member, better: Option) -> str:
    return describe(against(Code.BETTER_LACKS_ROOM, member, better, ENERGY), better.named)


def saves_nothing(option: Option, narrower: Option) -> str:
    return f"; {narrower.name} would take the same {figure(option.inference.time_ms)} ms"


def wanted(option: Option, devices: int) -> str:
    return describe(Reason(Code.FLEET_NEEDS, count=devices), option.named)


def granted_elsewhere(better: Option) -> str:
    return describe(Reason(Code.FLEET_PREFERS_OTHERS, str(better.precision)), better.named)


def infeasible(member: Member, options: Sequence[Option], option: Option) -> str:
    return describe(nothing_fits(member, options, option), option.named)


def describe_rest(info: DeviceInfo, chosen: Alternative | None) -> str:
    text = f"reading a picture takes another {figure(info.frame_mj)} mJ"
    return f"{text}, so {figure(chosen.energy_mj + info.frame_mj)} in all" if chosen else text


def smallest(limits: Limits, options: Sequence[Option]) -> float | None:
    """Return the least J/day of an option within the other limits, or None."""
    others = Limits(None, limits.latency_ms, limits.memory_bytes)
    return min((option.j_per_day for option in options if not others.broken(option.needs)), default=None)
