"""The last line of a ladder's measurement: which rung fits."""

from math import inf

from bitfleet.edge.measure.document import Document, Limits, Measured
from bitfleet.edge.measure.marks import Mark, as_judged, joules_text, marks_of, occasional_ms, total_j


def answer_of(document: Document) -> str:
    """Return nothing unless a ladder was measured."""
    limits = document.limits
    rungs = [each for each in document.subjects if each.facts.rung not in {"", "fp32"} and each.latency and each.energy]
    if limits is None or not rungs:
        return ""
    smallest_batch = min(each.facts.batch for each in rungs)
    rungs = [each for each in rungs if each.facts.batch == smallest_batch]
    basis = " Judged by processor time, since the board was busy." if any(each.is_disturbed for each in rungs) else ""
    advice = ""
    if limits.smallest_budget and limits.budget_j is not None:
        advice = f" By the agent's own timings, the smallest budget that works is {limits.smallest_budget}."
    return _choice(rungs, limits) + basis + advice


def _choice(rungs: list[Measured], limits: Limits) -> str:
    """The rungs are in the ladder's order, from the top."""
    cheapest = min(rungs, key=lambda each: total_j(each, limits) or inf)
    if limits.budget_j is None and limits.max_latency_ms is None:
        return f"There is no limit, so every rung fits. The cheapest is {_described(cheapest, limits)}."
    fitting = [each for each in rungs if Mark.FITS in marks_of(each, limits)]
    if not fitting:
        return f"No rung fits. The closest is {_described(cheapest, limits)}."
    answer = f"The highest rung that fits is {_described(fitting[0], limits)}."
    best = max(fitting, key=lambda each: each.facts.accuracy or 0.0)
    if best is fitting[0] or fitting[0].facts.accuracy is None:
        return answer
    return f"{answer} {_name(best)} fits too, and has measured {best.facts.accuracy:.0%}."


def _name(subject: Measured) -> str:
    facts = subject.facts
    return (facts.label_with_size if facts.pixels else facts.label).partition(",")[0]


def _described(subject: Measured, limits: Limits) -> str:
    latency = as_judged(subject).latency
    assert latency is not None
    figures = [f"{latency.p50_ms:.3g} ms", f"{joules_text(total_j(subject, limits)) or 0} J a day in all"]
    if limits.max_latency_ms is not None and subject.after_pause_ms:
        figures[0] = f"{occasional_ms(as_judged(subject)):.3g} ms after a pause"
    if subject.facts.accuracy is not None:
        figures.append(f"{subject.facts.accuracy:.0%} accuracy")
    return f"{_name(subject)}: {', '.join(figures)}"
