"""Every round, newest first, and the buttons that pause, resume and abort them."""

from collections.abc import Sequence
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator.api.queries import Window
from bitfleet.aggregator.api.queries.rounds import is_paused, round_views
from bitfleet.aggregator.api.views.rounds import ROUTINE_ENDINGS, RoundView, round_kind, round_state
from bitfleet.aggregator.dashboard import dialogs, words
from bitfleet.aggregator.dashboard.forms import offer
from bitfleet.aggregator.dashboard.frame import Page
from bitfleet.aggregator.dashboard.live import PageContext
from bitfleet.aggregator.dashboard.parts import (
    Column,
    badge,
    bar,
    box,
    card,
    empty,
    heading,
    link,
    say,
    show_more,
    small,
    table,
    when,
)
from bitfleet.aggregator.rounds import MOVES
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Round, RoundState

STEP: Final = 25


class View:
    """What the page shows."""

    def __init__(self, session: JobSession, context: PageContext) -> None:
        window = Window(context.shown(STEP))
        self.rows = round_views(session, window, newest_first=True, job=context.api.context.job).rows
        self.whole = session.scalar(select(func.count()).select_from(Round)) or 0
        self.paused = is_paused(session)


def show(context: PageContext, view: View) -> None:
    with heading("Rounds", "Paused: no new round will start." if view.paused else ""):
        if view.rows and RoundState.ABORTED in MOVES[RoundState(view.rows[0].state)]:
            offer(context, "abort", "Abort round", dialogs.abort(), "danger")
        if view.paused:
            offer(context, "resume", "Resume rounds", dialogs.resume(), "main-one")
        else:
            offer(context, "pause", "Pause rounds", dialogs.pause())
    if not view.rows:
        empty("No rounds yet", "The first one opens when enough devices are online and ready to train.")
        return
    with card(classes="flush"):
        table(view.rows, [*STATES, *COSTS, NOTE])
        show_more(context.query, len(view.rows), STEP, view.whole)


def show_state(row: RoundView) -> None:
    badge("" if row.ending in ROUTINE_ENDINGS else row.state, round_state(row.state, row.ending))


def took(row: RoundView) -> None:
    if row.closed_at:
        say(words.seconds(row.closed_at - row.opened_at))
    else:
        when(row.opened_at, "for")


def answers(row: RoundView) -> object:
    """Show how the selected devices have answered."""
    whole = sum(row.tasks.values())
    if not whole:
        return words.NOTHING
    with box("answers"):
        answer_bar(row)
        say(f"{row.tasks.get('accepted', 0)} of {whole}", "small number")
    return None


def answer_counts(row: RoundView) -> dict[str, int]:
    """Count the offers by state, in display order."""
    return {state: row.tasks[state] for state in words.ANSWERS if row.tasks.get(state)}


def answers_in_words(row: RoundView) -> str:
    return ", ".join(f"{count} {words.ANSWERS[state]}" for state, count in answer_counts(row).items())


def answer_bar(row: RoundView, *, tall: bool = False) -> None:
    """Draw the share of the selected devices whose answer was accepted."""
    whole = sum(row.tasks.values()) or 1
    bar([(row.tasks.get("accepted", 0) / whole, "good")], tall=tall, label=answers_in_words(row))


STATES: Final[Sequence[Column[RoundView]]] = (
    Column("Round", lambda row: link(f"Round {row.number}", f"/rounds/{row.number}")),
    Column("Kind", lambda row: round_kind(row.kind)),
    Column("State", show_state),
    Column("Updates", answers, wide=True),
)
COSTS: Final[Sequence[Column[RoundView]]] = (
    Column("Started", lambda row: when(row.opened_at, "at"), number=True),
    Column("Duration", took, number=True),
    Column(
        "Sent by devices", lambda row: words.size(row.update_bytes) if row.update_bytes else words.NOTHING, number=True
    ),
)
NOTE: Final[Column[RoundView]] = Column("Note", lambda row: small(row.summary), wide=True)
PAGE: Final = Page("/rounds", "Rounds", View, show)
