"""A job's rounds."""

from collections.abc import Collection
from functools import lru_cache
from typing import Final

from sqlalchemy import ColumnElement, Select, case, select, update

from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.queries import as_dict, as_first, as_list, as_rows, as_set
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import BaseStep, Model, Round, RoundCode, RoundState, Update

IS_TUNING: Final = Round.kind == RoundCode.TUNE

IS_ROUND_OF_UPDATE: Final = (Round.job == Update.job) & (Round.number == Update.round)

_NEWEST_FIRST: Final = Round.number.desc()
_ASKS_FOR_FEATURES: Final = Round.kind.in_([RoundCode.SOLVE, RoundCode.SCORE])


def _newest(*conditions: ColumnElement[bool]) -> Select[Round]:
    return select(Round).where(*conditions).order_by(_NEWEST_FIRST).limit(1)


@as_list
def failures_from(version: int) -> Select[Round]:
    """List the failed rounds that started from a version."""
    return select(Round).where(Round.number > version, Round.base_version == version, Round.ending == Ending.FAILED)


@as_list
def rolled_back(count: int | None) -> Select[Round]:
    rows = select(Round).where(Round.state == RoundState.ROLLED_BACK).order_by(_NEWEST_FIRST)
    return rows.limit(count)


# --- sums and scores ---


@as_dict
def labelled_backbones(count: int) -> Select[int, str]:
    """For the newest rounds, return the backbone to which each has brought labels. Empty for other work."""
    labelled = case((columns.ROUND_IS_TURNING, ""), else_=columns.ROUND_BACKBONE)
    return select(Round.number, labelled).order_by(_NEWEST_FIRST).limit(count)


@as_first
def last_for_sums(backbone: str) -> Select[Round]:
    return _newest(columns.ROUND_BACKBONE == backbone)


@as_first
def last_for_features(rung: str) -> Select[Round]:
    """Return a rung's last round of sums or scores."""
    others = set(RoundCode) - {RoundCode.SOLVE, RoundCode.SCORE}  # with IN, SQLite would sort all rounds of these kinds
    return _newest(columns.ROUND_RUNG == rung, Round.kind.not_in(others))


@as_first
def last_solved() -> Select[Round]:
    return _newest(columns.ROUND_SUMS != "")


def _newest_fingerprint(backbone: str, *conditions: ColumnElement[bool]) -> Select[str]:
    rows = select(columns.ROUND_SUMS).where(columns.ROUND_BACKBONE == backbone, columns.ROUND_SUMS != "", *conditions)
    return rows.order_by(_NEWEST_FIRST).limit(1)


@as_first
def last_added_sums(backbone: str) -> Select[str]:
    """Return the fingerprint of the sums that a round has last added up for a backbone."""
    return _newest_fingerprint(backbone)


@as_first
def last_rejected_sums(backbone: str, version: int) -> Select[str]:
    """Like `last_added_sums`, for the rounds since a version whose classifier was rejected."""
    is_rejected = Round.ending.in_([Ending.HELD_BACK, Ending.TOO_FEW_CLASSES])
    return _newest_fingerprint(backbone, Round.number > version, is_rejected)


@as_rows
def on_candidates(after: int) -> Select[Round, str, list[int]]:
    """List the later rounds that have solved or measured a candidate, with its rung and its `trained_in`."""
    is_base = (Model.job == Round.job) & (Model.version == Round.base_version)
    rows = select(Round, Model.rung, Model.trained_in).join(Model, is_base).where(~Model.released)
    return rows.where(Round.number > after, _ASKS_FOR_FEATURES).order_by(Round.number)


def withdraw_solving(session: JobSession, jobs: Collection[str]) -> None:
    """Withdraw the open rounds of these jobs that have already read the stored sums."""
    has_read_them = Round.state.in_([RoundState.MERGING, RoundState.VALIDATING])
    solving = update(Round).where(Round.kind == RoundCode.SOLVE, Round.job.in_(jobs), has_read_them)
    session.execute(solving.values(is_withdrawn=True))


# --- rungs that are made without devices ---


@as_first
def last_making(rung: str) -> Select[Round]:
    """Return the newest round that has made a rung. Releases without the refit did not name the rung in it."""
    return _newest(Round.kind == RoundCode.MAKE, columns.ROUND_RUNG == rung)


def was_made_from(session: JobSession, rung: str, backbone: str, after: int) -> bool:
    is_later = (Round.kind == RoundCode.MAKE) & (Round.number > after)
    return session.scalar(_newest(is_later, columns.ROUND_RUNG == rung, columns.ROUND_SCORED == backbone)) is not None


# --- fine-tuning ---


@as_list
def newest_tuning(count: int) -> Select[Round]:
    return select(Round).where(IS_TUNING).order_by(_NEWEST_FIRST).limit(count)


@as_list
def decided_tuning(rung: str, after: int, count: int) -> Select[Round]:
    """List a rung's newest rounds of fine-tuning that were merged or have diverged, newest first."""
    is_decided = (Round.state == RoundState.ANNOUNCED) | (Round.ending == Ending.DIVERGED)
    rows = select(Round).where(IS_TUNING, is_decided, columns.ROUND_RUNG == rung, Round.number > after)
    return rows.order_by(_NEWEST_FIRST).limit(count)


@as_list
def failed_tuning() -> Select[Round]:
    return select(Round).where(IS_TUNING, Round.ending == Ending.FAILED).order_by(Round.number)


@as_set
def withdrawn_tuning() -> Select[int]:
    """Return the rounds whose results must not be used (`aggregator.scheduler.ladder.forgetting`)."""
    return select(Round.number).where(IS_TUNING, Round.is_withdrawn)


@as_list
def tuning_numbers(rung: str | None) -> Select[int]:
    """List the rounds that have fine-tuned a rung, or any."""
    rounds = select(Round.number).where(IS_TUNING)
    return rounds if rung is None else rounds.where(columns.ROUND_RUNG == rung)


def withdraw_tuning(session: JobSession, numbers: Collection[int]) -> None:
    session.execute(update(Round).where(IS_TUNING, Round.number.in_(numbers)).values(is_withdrawn=True))


def with_pauses(session: JobSession, row: Round) -> tuple[int, ...]:
    """List the rounds that work on the same step of fine-tuning, before and after its pauses."""
    return tuple(session.scalars(select_with_pauses(row)))


def select_with_pauses(row: Round) -> Select[int]:
    return _select_with_pauses(row.terms.get("first_round", 0), row.number)


@lru_cache(maxsize=64)
def _select_with_pauses(first: int, number: int) -> Select[int]:
    is_same = (Round.number >= first) & (columns.ROUND_FIRST == first) if first else Round.number == number
    return select(Round.number).where(IS_TUNING, is_same)


@as_first
def newest_base_step() -> Select[BaseStep]:
    return select(BaseStep).order_by(BaseStep.id.desc()).limit(1)
