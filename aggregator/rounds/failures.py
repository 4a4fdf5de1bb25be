"""The rounds that have failed since the last one that worked."""

from itertools import takewhile
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from aggregator.policy.reasons import Ending
from aggregator.storage.tables import FINISHED, Round

COUNTED: Final = 10
_FAILURES: Final = frozenset({Ending.FAILED, Ending.TOO_FEW_CLASSES})


def in_a_row(session: Session) -> list[Round]:
    """List up to `COUNTED` of the newest rounds if they have failed, newest first. Paused rounds are skipped."""
    is_decided = Round.state.in_(FINISHED) & Round.ending.not_in([Ending.PAUSED, Ending.SUPERSEDED])
    newest = select(Round).where(Round.of_job(session), is_decided).order_by(Round.number.desc()).limit(COUNTED)
    return list(takewhile(lambda row: row.ending in _FAILURES, session.scalars(newest).all()))
