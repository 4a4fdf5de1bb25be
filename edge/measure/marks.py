"""What the table and the plot say about a row besides its figures: its model, and whether the device can afford it."""

from dataclasses import replace
from enum import StrEnum
from math import ceil, floor

from bitfleet.edge.measure.document import Limits, Measured
from bitfleet.edge.measure.per_call import CallEnergy, Latency
from bitfleet.edge.measure.subject import Kind
from bitfleet.protocol.costs import limits as limits_module
from bitfleet.protocol.costs.cost_model import Source, daily_j
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.costs.limits import ENERGY, LATENCY
from bitfleet.protocol.wire.messages import EnergySource


class Mark(StrEnum):
    """A remark on a row."""

    IN_USE = "in use"
    DISTURBED = "disturbed"
    FITS = "fits"
    OVER_BUDGET = "over budget"
    TOO_SLOW = "too slow"


def model_of(subject: Measured) -> str:
    return ", ".join(filter(None, (subject.facts.file, subject.facts.network)))


def as_judged(subject: Measured) -> Measured:
    """Replace a disturbed timing with the mean processor time of a call and its modelled energy, as the agent does."""
    if subject.latency is None or not subject.is_disturbed:
        return subject
    call_ms = subject.latency.processor_ms
    latency = Latency(subject.latency.samples, call_ms, call_ms, None, call_ms, call_ms)
    net_mj = latency.modelled_mj
    energy = CallEnergy(EnergySource.MODELLED, None, net_mj, net_mj, net_mj, "")
    return replace(subject, latency=latency, energy=energy, windows=())


def accuracy_of(subject: Measured) -> str:
    return "" if subject.facts.accuracy is None else f"{subject.facts.accuracy:.0%}"


def day_of(subject: Measured, limits: Limits) -> Day | None:
    """Return a row's whole day, with the network as it is judged. None if that energy is not known."""
    energy = as_judged(subject).energy
    if energy is None or energy.planned_mj is None or subject.facts.kind is not Kind.INFERENCE:
        return None
    pictures = limits.pictures_per_day
    network = Part(daily_j(energy.planned_mj / subject.facts.batch, pictures), Source(energy.source.value))
    planned = subject.day or Day(pictures)
    return replace(planned, network=network)


def total_j(subject: Measured, limits: Limits) -> float | None:
    day = day_of(subject, limits)
    return None if day is None else day.total_j


def joules_text(joules: float | None) -> str:
    """Round to three significant digits, or up to whole joules. The text is empty if the energy is not known."""
    if joules is None:
        return ""
    return f"{ceil(joules):,}" if joules >= 100 else f"{joules:.3g}"


def marks_of(subject: Measured, limits: Limits | None) -> list[Mark]:
    marks = [Mark.IN_USE] if subject.facts.in_use else []
    if subject.is_disturbed:
        marks.append(Mark.DISTURBED)
    return marks if limits is None else [*marks, *_verdicts(as_judged(subject), limits)]


def _verdicts(subject: Measured, limits: Limits) -> list[Mark]:
    needed_j = total_j(subject, limits)
    if subject.latency is None or needed_j is None or (limits.budget_j is None and limits.max_latency_ms is None):
        return []
    needs = {ENERGY: needed_j, LATENCY: occasional_ms(subject)}
    exceeded = limits_module.Limits(limits.budget_j, limits.max_latency_ms).broken(needs)
    return [Mark.OVER_BUDGET if name == ENERGY else Mark.TOO_SLOW for name in exceeded] or [Mark.FITS]


def occasional_ms(subject: Measured) -> float:
    """Return the time that a latency limit applies to."""
    return max(subject.latency.p50_ms if subject.latency else 0.0, subject.after_pause_ms or 0.0)


def described_limits(limits: Limits) -> str:
    allowed_j = limits.budget_j
    budget = "there is no budget" if allowed_j is None else f"may take {floor(round(allowed_j, 3)):,} J"
    latency = "" if limits.max_latency_ms is None else f" The network may take {limits.max_latency_ms:g} ms."
    return f"A day has {limits.pictures_per_day:,} pictures, and {budget}.{latency}"
