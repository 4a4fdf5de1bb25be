"""Decide what the ladder needs next. This is asked only while the top rung is up to date.

    made ──> sums ──> solved ──> measured ──> released ──> trained ─┐
               ↑                     └─> dropped, if no better      │
               └────────────────────────────────────────────────────┘

Each arrow is a round, and training is several. Only rungs that devices run or wait for are worked on. Sums and
measurements take seconds, so they come before any training.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from sqlalchemy import select
from sqlalchemy.orm import Session

from aggregator import classes
from aggregator.context import JobContext
from aggregator.models import backbone, ladder, quantizing, versions
from aggregator.rounds import collected_sums, scoring, solving, tuning
from aggregator.rounds.training_budget import DAY_S
from aggregator.settings.job import TOP
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device, Model, Round, RoundState
from protocol.precision import Precision
from protocol.rungs import needs_training
from protocol.text import plural, span

LEAST_HELD_BACK: Final = 8
"""With fewer held-back pictures, nobody could tell whether training has helped."""
GROWTH: Final = 0.25
"""A rung is trained again when the number of pictures has changed by this fraction, or there is a new class."""
MOST_FAILURES: Final = 3
"""Training rounds that may fail in a day. Each one costs the devices energy."""
NAMED: Final = 3


class Action(Enum):
    """What a round does for a rung."""

    MAKE = auto()
    SOLVE = auto()
    SCORE = auto()
    TRAIN = auto()


@dataclass(frozen=True, slots=True)
class Step:
    """A round's action, the version that it starts from, and its devices."""

    action: Action
    model: Model
    rung: Precision = TOP
    devices: Sequence[Device] = ()


def next_step(session: JobSession, context: JobContext, ready: Sequence[Device]) -> Step | None:
    """Return the most urgent step that is possible. If there is none, note in `context.waits_for` what is missing."""
    reasons = []
    for found in _steps(session, context, ready):
        if isinstance(found, Step):
            context.waits_for = ""
            return found
        reasons.append(found)
    context.waits_for = next(filter(None, reasons), "")
    return None


def _steps(session: JobSession, context: JobContext, ready: Sequence[Device]) -> Iterator[Step | str]:
    """Yield steps in the order of urgency, or a sentence for each that has to wait."""
    released, trials = ladder.released(session), versions.on_trial(session)
    if not released[""].held_out or context.job.helpers or context.fleet.root is not None:
        return
    wanted = ladder.in_demand(session, context.job)
    lines = [(rung, released.get(name := "" if rung == TOP else str(rung)), _of(trials, name)) for rung in wanted]
    if not released[""].scores and (tuning.is_possible(context) or wanted != [TOP]):
        yield _score(session, context, released[""], TOP, ready)
    for rung, row, on_trial in lines:
        yield from _prepare(session, context, rung, row, on_trial, ready)
    if not tuning.is_possible(context) or quantizing.is_running(context):  # a device is waiting for the new rung
        return
    for rung, row, on_trial in lines:
        if row is not None and row.scores:
            yield _train(session, context, rung, row, on_trial, ready)


def _of(trials: Sequence[Model], rung: str) -> list[Model]:
    return [row for row in trials if row.rung == rung]


def _is_in_training(trial: Model, rung: Precision) -> bool:
    return bool(trial.trained % tuning.rounds_of(rung))


def _prepare(
    session: JobSession,
    context: JobContext,
    rung: Precision,
    row: Model | None,
    trials: Sequence[Model],
    ready: Sequence[Device],
) -> Iterator[Step | str]:
    """Yield what it takes to get a rung's versions solved and measured."""
    if row is None and not trials:
        origin = backbone.origin(session)
        if str(rung) in backbone.quantized(session, origin.backbone):
            yield Step(Action.MAKE, origin, rung)
        else:
            quantizing.request(context, origin.backbone, backbone.integers_of(session, origin), str(rung))
            yield quantizing.progress(context, str(rung))
    if row is not None and row.rung and all(trial.backbone != row.backbone for trial in trials):
        yield _solve(session, context, row, rung, ready)
        if not row.scores:
            yield _score(session, context, row, rung, ready)
    for trial in trials:
        if not _is_in_training(trial, rung):
            yield (_score if trial.held_out else _solve)(session, context, trial, rung, ready)


def _solve(session: Session, context: JobContext, model: Model, rung: Precision, ready: Sequence[Device]) -> Step | str:
    due = solving.due(session, context, model, ready)
    answered = {row.device for row in collected_sums.usable(session, model)} | {row.id for row in due}
    if lacking := solving.lacking(session, answered):
        return _waiting(f"The classifier of {rung}", lacking)
    return Step(Action.SOLVE, model, rung, due) if solving.is_useful(session, context, model, len(due)) else ""


def _score(session: Session, context: JobContext, model: Model, rung: Precision, ready: Sequence[Device]) -> Step | str:
    if not (invited := scoring.scorers(session, model, ready)):
        return f"{rung} waits for a device that can measure its accuracy: one with pictures and a current agent."
    has_file = backbone.features_file(session, model.backbone) is not None
    return Step(Action.SCORE, model, rung, invited) if has_file and not _just_failed(session, context, model) else ""


def _just_failed(session: Session, context: JobContext, model: Model) -> bool:
    now = context.fleet.clock()
    failed = select(Round.number).where(Round.base_version == model.version, Round.state == RoundState.ABORTED)
    return session.scalar(failed.where(Round.closed_at.between(now - solving.PACE_S, now)).limit(1)) is not None


def _waiting(what: str, names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMED:,} more" if len(names) > NAMED else ""
    return (
        f"{what} waits for {', '.join(names[:NAMED])}{more}, with a class or most pictures that no other device has."
        f" If a device is gone for good: bitfleet-aggregator forget {names[0]}"
    )


# --- training ---


def extent(session: Session) -> dict[str, int]:
    """Return the number of the fleet's pictures and classes, which a training round notes in its `terms`."""
    sums, known = collected_sums.usable(session, versions.current(session)), classes.known(session)
    return {"trained_pictures": sum(row.pictures for row in sums), "trained_classes": len(known.names) if known else 0}


def _train(
    session: Session, context: JobContext, rung: Precision, row: Model, trials: Sequence[Model], ready: Sequence[Device]
) -> Step | str:
    job, trial = context.job, next((each for each in trials if each.backbone != row.backbone), None)
    if trial is None:
        if (why_not := _why_not_begin(session, context, rung, row)) is not None:
            return why_not
    elif not _is_in_training(trial, rung):
        return ""
    if lacking := solving.lacking(session, {device.id for device in ready}):
        return _waiting(f"Training of {rung}", lacking)
    invited = tuning.trainers(session, context, ready, rung)
    if len(invited) < job.least:
        why = next(((each.id, why) for each in ready if (why := tuning.why_unable(job, each, rung))), None)
        cause = f"{why[0]} cannot, because {why[1]}" if why else "see 'devices' and 'training-budget'"
        return f"Training of {rung} waits for {plural(job.least, 'device')} that can train it: {cause}."
    failed = select(Round.note).where(tuning.IS_TUNING, Round.state == RoundState.ABORTED, Round.note != tuning.NEWS)
    notes = session.scalars(failed.where(Round.closed_at > context.fleet.clock() - DAY_S).order_by(Round.number)).all()
    if len(notes) >= MOST_FAILURES:
        return f"Training pauses for a day, since {len(notes)} rounds have failed; the last: {notes[-1]}."
    model = trial or row
    return "" if _just_failed(session, context, model) else Step(Action.TRAIN, model, rung, invited)


def _why_not_begin(session: Session, context: JobContext, rung: Precision, row: Model) -> str | None:
    """Return None if a new training is due. Otherwise say why not, or return "" if there is nothing to say."""
    score = ladder.total(row.scores.values())
    if score.right == score.pictures and (row.trained or not needs_training(rung)):
        return ""
    if score.held_back < LEAST_HELD_BACK:
        return f"Training of {rung} needs about {4 * LEAST_HELD_BACK} pictures, to hold back a quarter for checking."
    done = select(Round).where(Round.terms["rung"].as_string() == str(rung), Round.state == RoundState.ANNOUNCED)
    done = done.where(tuning.IS_TUNING, Round.number > backbone.origin(session).version).order_by(Round.number.desc())
    rounds = session.scalars(done.limit(tuning.rounds_of(rung))).all()
    if not rounds:
        return None
    before, now = rounds[-1].terms, extent(session)
    has_grown = abs(now["trained_pictures"] - before["trained_pictures"]) >= GROWTH * before["trained_pictures"]
    if not has_grown and now["trained_classes"] == before["trained_classes"]:
        return ""
    took_s = max(solving.PACE_S, sum((each.closed_at or 0.0) - each.opened_at for each in rounds))
    rest_s = took_s * (1 / context.job.training_share - 1) - abs(context.fleet.clock() - (rounds[0].closed_at or 0.0))
    return f"{rung} is trained again in {span(rest_s)} (training_share)." if rest_s > 0 else None
