"""The rounds that have failed since the last one that worked."""

from itertools import takewhile
from typing import Final

from sqlalchemy import Select, select
from sqlalchemy.orm import Session

from aggregator.policy.reasons import Ending
from aggregator.storage.store import per_job
from aggregator.storage.tables import FINISHED, Round

COUNTED: Final = 10
_FAILURES: Final = frozenset({Ending.FAILED, Ending.TOO_FEW_CLASSES})


def in_a_row(session: Session) -> list[Round]:
    """List up to `COUNTED` of the newest rounds if they have failed, newest first. Paused rounds are skipped."""
    return list(takewhile(lambda row: row.ending in _FAILURES, session.scalars(_newest_decided(session)).all()))


@per_job
def _newest_decided(session: Session) -> Select[Round]:
    is_decided = Round.state.in_(FINISHED) & Round.ending.not_in([Ending.PAUSED, Ending.SUPERSEDED])
    return select(Round).where(Round.of_job(session), is_decided).order_by(Round.number.desc()).limit(COUNTED)
