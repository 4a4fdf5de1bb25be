"""The accuracy chart with "What changed?" below it: marks on the same time axis, and a list."""

from bisect import bisect_left
from collections.abc import Mapping
from typing import Final

from bitfleet.aggregator.api.queries.audit import EVENT_ACTIONS, Event, accuracy_by_rung, events_revision, job_events
from bitfleet.aggregator.dashboard import charts, words
from bitfleet.aggregator.dashboard.live import PageContext
from bitfleet.aggregator.dashboard.parts import Column, box, card, choice, table, tabs, when
from bitfleet.aggregator.models import evaluation
from bitfleet.aggregator.scheduler.tasks import newest_round
from bitfleet.aggregator.storage.store import JobSession

LATEST: Final = 5
"""Changes listed at first."""


class View:
    """The changes, and the accuracy of a pretrained fleet's rungs over time."""

    def __init__(self, session: JobSession, context: PageContext) -> None:
        job = context.api.context
        last = newest_round(session)
        newest = evaluation.of_rungs(session, job)
        key = events_revision(session), last and (last.number, last.closed_at), newest
        self.events, charted = context.cached(key, lambda: (job_events(session), accuracy_by_rung(session, job)))
        self.by_rung, self.applies_to = charted


def show(context: PageContext, view: View, held_out: Mapping[str, charts.Points]) -> None:
    """Draw the changes, and above them the accuracy over time if there is any."""
    found = view.events
    series = held_out or view.by_rung
    kind = context.query.get("changes", "")
    chosen = [event for event in found if kind in {"", event.kind}]
    if any(len(points) > 1 for points in series.values()):
        begin = min(at for points in series.values() for at, _ in points)
        marks = [charts.Mark(event.at, event.text) for event in chosen if event.at >= begin]
        with card("Does the model get better?", "by bits of the weights" if held_out else "by rung"):
            charts.lines(series, y=f"accuracy {'on the hold-out set' if held_out else view.applies_to}", marks=marks)
    if not found:
        return
    with card("What changed?", classes="flush"):
        kinds = {name: name.capitalize() for name in EVENT_ACTIONS if any(event.kind == name for event in found)}
        with box("inset"):
            tabs("Kinds of changes", {"": "All", **kinds}, context.query, "changes")
        shown = chosen if context.query.get("older") else chosen[:LATEST]
        table(shown, _columns(context, series))
        if len(shown) < len(chosen):
            with box("foot"):
                choice(f"Show {len(chosen) - len(shown)} older", {**context.query, "older": "yes"}, "button bare")


def _columns(context: PageContext, series: Mapping[str, charts.Points]) -> list[Column[Event]]:
    columns: list[Column[Event]] = [
        Column("When", lambda event: when(event.at, "at")),
        Column("Change", lambda event: event.text, wide=True),
    ]
    if context.may("audit_log"):
        columns.append(Column("By", lambda event: event.who or words.NOTHING))
    if series:
        name = max(series, key=lambda name: len(series[name]))
        title = f"Accuracy before → after ({name})"
        columns.append(Column(title, lambda event: _around(series[name], event.at), number=True, wide=True))
    return columns


def _around(points: charts.Points, at: float) -> str:
    """The accuracy of the last version before a time, and of the first one since."""
    place = bisect_left(points, at - 1.0, key=lambda point: point[0])  # a rollback is logged just after its version
    if not 0 < place < len(points):
        return words.NOTHING
    return f"{words.percent(points[place - 1][1])} → {words.percent(points[place][1])}"
