"""Each rung's accuracy, and whether devices may run it."""

from collections.abc import Iterable
from dataclasses import replace
from math import sqrt
from typing import NamedTuple

from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.models import scores, stored_accuracy
from bitfleet.aggregator.models.scores import Scores
from bitfleet.aggregator.models.stored_accuracy import _results
from bitfleet.aggregator.models.versions import released
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.rungs.reasons import GUESSING, NEVER_TRAINED, UNMEASURED, UNTRAINED, Objection
from bitfleet.aggregator.planner.rungs.standing import RungStatus
from bitfleet.aggregator.planner.versions.accuracy import Results, pair_results
from bitfleet.aggregator.planner.versions.coverage import Pictures
from bitfleet.aggregator.planner.versions.regressions import FALL_POINTS, Drop, Rating
from bitfleet.aggregator.scheduler.ladder import few_bits, is_withdrawn, requests
from bitfleet.aggregator.scheduler.ladder.sums.accepted_sums import coverage_without_substitutes
from bitfleet.aggregator.storage.entries import _START_RUNG
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model


class _Measured(NamedTuple):
    """A rung's released version, and each device's last score on its backbone."""

    row: Model
    scores: Scores
    results: Results

    @property
    def rating(self) -> Rating | None:
        return _rating(self.row, self.results)


def of_rungs(session: JobSession, job: Job, also: Iterable[str] = ()) -> dict[str, RungStatus]:
    """Return the status of the job's rungs by name. The rungs in `also` are rated too, but do not affect those."""
    rungs = {name: _measured(session, row) for name, row in released(session).items()}
    listed = list(map(str, job.rungs))
    names = dict.fromkeys([*listed, *also])
    ranked = {name: rating for name in rungs.keys() & names if (rating := _ranked(rungs[name], rungs[TOP_RUNG]))}
    on_offer = (ranked[name] for name in listed if name in ranked)
    best = max(on_offer, key=lambda rating: (rating.accuracy, rating.version), default=None)
    leader = _leading_rung(session, rungs[TOP_RUNG].row)
    statuses = {}
    for name in names:
        rung = rungs.get(name)
        is_trained = rung is not None and bool(rung.row.trained)
        drop = _paired(rungs[best.precision], rung) if best and rung else None
        needs_no_score = name == TOP_RUNG or (name == leader and rung is not None and drop is None)
        objection = None if needs_no_score else _objection(session, job, rung, drop)
        if rung is None:
            statuses[name] = RungStatus(None, objection)
        else:
            statuses[name] = RungStatus(
                _shown(session, rung),
                objection,
                is_trained,
                coverage_without_substitutes(session, rung.row),
                is_withdrawn(session, rung.row),
                ranked.get(name),
                _validation_lead(rung, rungs[TOP_RUNG]),
                leads=name == leader,
                lost_points=round(drop.points) if drop and drop.exceeds(FALL_POINTS) else 0,
            )
    return statuses


def _leading_rung(session: JobSession, top: Model) -> str:
    """Name the rung of the job's start file, while it is kept up to date and the top rung has the file's weights."""
    rung = _START_RUNG.get(session) if not top.trained else None
    return rung if rung and rung in requests.stored(session) and not credit.last_move(session) else ""


def _measured(session: JobSession, row: Model) -> _Measured:
    comparable = scores.comparable(session, row.backbone)
    return _Measured(row, comparable, _results(comparable, is_trained=bool(row.trained)))


def _rating(row: Model, results: Results) -> Rating | None:
    pictures = sum(result.pictures for result in results.values())
    if not pictures:
        return None
    return Rating(row.version, row.rung, sum(result.right for result in results.values()) / pictures, pictures)


def _shown(session: JobSession, rung: _Measured) -> Rating | None:
    """Return the figure that screens show, if devices have measured the rung."""
    rating = rung.rating
    if rating is None:
        return None
    row = stored_accuracy.last_measured(session, rung.row)
    record = stored_accuracy.tested(row) or stored_accuracy.validated(row)
    return replace(rating, accuracy=record.value, pictures=record.pictures) if record else rating


def _tested(rung: _Measured) -> Rating | None:
    """A rung without scores is not in use, whatever it got on the test pictures."""
    record = stored_accuracy.tested(rung.row)
    return Rating(record.version, rung.row.rung, record.value, record.pictures) if record and rung.rating else None


def _paired(one: _Measured, other: _Measured) -> Drop | None:
    """Rate two rungs on the best pictures that they have in common, or else on their own. None if one is unmeasured."""
    before = _tested(one)
    after = _tested(other)
    if not (before and after and before.pictures == after.pictures):
        own, others = pair_results(one.results, other.results)
        before = _rating(one.row, own) or one.rating
        after = _rating(other.row, others) or other.rating
    return Drop(before, after) if before and after else None


def _ranked(rung: _Measured, top: _Measured) -> Rating | None:
    drop = _paired(top, rung)
    overall = _tested(top) or top.rating
    if drop is None or overall is None:
        return rung.rating
    accuracy = drop.after.accuracy + (overall.accuracy - drop.before.accuracy)
    return replace(drop.after, accuracy=min(1.0, max(0.0, accuracy)))


def _validation_lead(rung: _Measured, top: _Measured) -> float:
    own = scores.total(scores.only(rung.scores, top.scores))
    other = scores.total(scores.only(top.scores, rung.scores))
    if not (own.held_back and other.held_back):
        return 0.0
    return own.validation_score - other.validation_score


def _objection(session: JobSession, job: Job, rung: _Measured | None, drop: Drop | None) -> Objection | None:
    """A rung that guesses is withheld only if another is clearly better, and so worth exceeding a budget."""
    if rung is None or drop is None:
        return UNMEASURED
    row = rung.row
    if _beats_guessing(drop.after, row.coverage) or not drop.exceeds(0):
        return None
    if row.trained or not few_bits.awaits_training(session, row.rung):
        return GUESSING
    return UNTRAINED if job.training_share else NEVER_TRAINED


def _beats_guessing(rating: Rating, pictures: Pictures) -> bool:
    """Whether an accuracy is over a standard error above that of always naming the most common class."""
    guessed = max(pictures.values(), default=0) / max(1, sum(pictures.values()))
    return rating.accuracy > guessed + sqrt(guessed * (1 - guessed) / rating.pictures)
