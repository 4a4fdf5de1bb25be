"""Explain a decision in one sentence, which is shown after the device's name and precision.

Each energy figure is labelled as measured, modelled or predicted (see `options.Inference`).
"""

from collections.abc import Sequence
from math import ceil, floor, log10

from aggregator.allocation.limits import DOWNLOADS, ENERGY, LATENCY, MEMORY, Limits, contradiction
from aggregator.allocation.options import RETURN_ROOM, ROOM, STAY, Member, Option
from aggregator.storage.records import Alternative, DeviceInfo
from protocol.costs._picture_price import BOOKED, READING_DOMINATES

_MEGABYTE = 1e6


def chosen(member: Member, option: Option, better: Option | None, *, kept: str = "") -> str:
    """Explain why a device was given `option`.

    `better` is the cheapest option at the next better precision, if any. `kept` is the reason to give if `better` is
    within the device's limits but was not chosen.
    """
    name = option.name
    if better is None:
        reason = f"{name} is the best it can run"
        if member.limits.j_per_day is None:
            return reason + "; no energy budget is stated (mains power)"
        return f"{reason}: {_sum(member, option)} within {figure(member.limits.j_per_day)} J/day"
    broken = member.limits.broken(better.needs)
    if not broken:
        return kept
    reason = exceeds(member, better, broken[0])
    return f"{reason}; {name} needs {figure(option.inference_j)} ({option.source})" if broken[0] == ENERGY else reason


def exceeds(member: Member, option: Option, limit: str) -> str:
    """Explain how an option exceeds one of the device's limits."""
    name = option.name
    limits = member.limits
    if limit == LATENCY:
        return f"{name} takes {figure(option.latency_ms or 0.0)} ms, its limit is {figure(limits.latency_ms or 0.0)}"
    if limit == MEMORY:
        needs, leaves = apart(option.memory_bytes / _MEGABYTE, (limits.memory_bytes or 0.0) / _MEGABYTE)
        return f"{name} takes {needs} MB, its memory leaves {leaves}"
    if limit == DOWNLOADS:
        needs, leaves = apart((option.download_bytes or 0) / _MEGABYTE, (limits.download_bytes or 0.0) / _MEGABYTE)
        return f"keeping {name} up to date takes a forecast {needs} MB a month, its metered link leaves {leaves}"
    left_j = (limits.j_per_day or 0.0) - option.uplink_j - option.training_j
    needs, leaves = apart(option.inference_j, left_j)
    if option.rounds:
        leaves += f" after {figure(option.training_j + option.uplink_j)} for training"
    return (
        f"{name} needs {needs} J/day at its {option.source} {figure(option.energy_mj)} mJ ×"
        f" {member.inferences_per_day:,} inferences, its budget leaves {leaves}"
    )


def stays(option: Option, better: Option) -> str:
    """Explain that the gain is too small to justify a change. Its size is given only if it was measured."""
    if {option.accuracy.source, better.accuracy.source} != {"rated"}:
        return f"{better.name} is assumed to be hardly better: not switching"
    points = 100 * (better.gain - option.gain)
    return f"{better.name} promises {points:.2g} points more, a change requires {100 * STAY:.2g}: not switching"


def lacks_room(member: Member, better: Option) -> str:
    """Explain that a change would leave too little of the budget."""
    budget_j = member.limits.j_per_day or 0.0
    needs, leaves = apart(better.j_per_day, budget_j)
    room = RETURN_ROOM if str(better.precision) in member.outgrown else ROOM
    return f"{better.name} needs {needs} of {leaves} J/day, a change must leave {room:.0%}: not switching"


def saves_nothing(option: Option, narrower: Option) -> str:
    """Return a clause saying that fewer bits would not save energy."""
    saved_mb = (option.memory_bytes - narrower.memory_bytes) / _MEGABYTE
    return (
        f"; {narrower.name} would take the same {figure(option.inference.time_ms)} ms: it saves"
        f" {figure(saved_mb)} MB of memory and nothing else"
    )


def wanted(option: Option, devices: int) -> str:
    """Explain that the fleet needs devices at this precision."""
    return f"the fleet wants {devices} or more at {option.name}, so that it is trained (min_per_precision)"


def granted_elsewhere(better: Option) -> str:
    """Explain that the fleet's budget is better spent on other devices."""
    return f"{better.name} fits this device's limits, but other devices gain more from the fleet's budget"


def infeasible(member: Member, options: Sequence[Option], option: Option) -> str:
    """Explain which limits no option can satisfy, and what limits would work."""
    limits = member.limits
    name = option.name
    against = contradiction(limits, [each.needs for each in options])
    if against == (ENERGY,):
        limit = f"{figure(limits.j_per_day or 0.0)} J/day"
        if member.has_upkeep:
            limit = f"the {limit} that its budget leaves for the network"
        return f"nothing fits {limit}; {name} comes closest: {_sum(member, option)}"
    stated = " and ".join(f"{limit} of at most {_amount(limit, limits.by_name[limit])}" for limit in against)
    contradict = f"{stated} contradict each other" if len(against) > 1 else f"nothing satisfies {stated}"
    needs = option.needs
    would = ", ".join(
        f"{limit} {_amount(limit, needs[limit] or 0.0)}" for limit in limits.broken(needs) if needs[limit] is not None
    )
    return f"{contradict}; {name} comes closest: it would work with {would}"


def describe_rest(info: DeviceInfo, chosen: Alternative | None) -> str:
    """Say what a picture takes besides the network, where that figure is from, and what helps if it dominates."""
    if info.camera:
        return f"each frame takes {figure(info.frame_mj)} mJ"
    source = (
        "by its account, which includes starting commands" if BOOKED in info.codecs else "by a timing of its own files"
    )
    text = f"reading a picture takes another {figure(info.frame_mj)} mJ (modelled, {source})"
    if chosen is None:
        return text
    text += f", so {figure(chosen.energy_mj + info.frame_mj)} in all"
    if info.frame_mj <= chosen.energy_mj:
        return text
    return f"{text}: {READING_DOMINATES}"


def smallest(limits: Limits, options: Sequence[Option]) -> float | None:
    """Return the least J/day of an option within the other limits, or None. `advice` makes a budget of it."""
    others = Limits(None, limits.latency_ms, limits.memory_bytes)
    return min((option.j_per_day for option in options if not others.broken(option.needs)), default=None)


def figure(value: float, digits: int = 3) -> str:
    """Format a value with `digits` significant digits, or as an integer from 1,000 up."""
    return f"{value:,.0f}" if value >= 1000 else f"{value:.{digits}g}"


def at_least(joules: float) -> str:
    """Round up to three digits, without separators, so that the figure works when it is typed as a budget."""
    if joules <= 0:
        return "0"
    step = 10.0 ** (floor(log10(joules)) - 2)
    return f"{ceil(round(joules / step, 9)) * step:.12g}"


def apart(one: float, other: float) -> tuple[str, str]:
    """Format two values with enough digits to tell them apart."""
    for digits in (3, 5):
        if figure(one, digits) != figure(other, digits):
            return figure(one, digits), figure(other, digits)
    return f"{one:,.9g}", f"{other:,.9g}"


def _amount(limit: str, value: float) -> str:
    if limit == LATENCY:
        return f"{figure(value)} ms"
    if limit == DOWNLOADS:
        return f"{figure(value / _MEGABYTE)} MB a month"
    return f"{figure(value / _MEGABYTE)} MB" if limit == MEMORY else f"{figure(value)} J/day"


def _sum(member: Member, option: Option) -> str:
    parts = [f"{member.inferences_per_day:,} inferences × {figure(option.energy_mj)} mJ ({option.source})"]
    if option.rounds:
        round_j = (option.training_j + option.uplink_j) / option.rounds
        parts.append(
            f"{option.rounds:g} {'round' if option.rounds == 1 else 'rounds'} of training × {figure(round_j)} J"
        )
    return f"{' + '.join(parts)} = {figure(option.j_per_day)} J/day"
