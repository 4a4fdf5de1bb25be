"""The rounds that have failed since the last one that worked."""

from itertools import takewhile
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from aggregator.storage.tables import FINISHED, Round, RoundState

COUNTED: Final = 10
NEWS: Final = "pictures have changed: the classifier is solved again before layers are trained"
"""The note on a round that made way for new pictures."""
BY_OPERATOR: Final = "aborted by"
"""Begins the note on a round that somebody has aborted."""


def in_a_row(session: Session) -> list[Round]:
    """List up to `COUNTED` of the newest rounds if they were aborted, newest first. Deliberate aborts do not count."""
    finished = select(Round).where(Round.of_job(session), Round.state.in_(FINISHED), Round.note != NEWS)
    newest = session.scalars(finished.order_by(Round.number.desc()).limit(COUNTED))
    return list(
        takewhile(lambda row: row.state is RoundState.ABORTED and not row.note.startswith(BY_OPERATOR), newest.all())
    )
