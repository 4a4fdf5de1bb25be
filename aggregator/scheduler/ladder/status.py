"""The status of each rung's released version."""

from collections.abc import Iterable
from dataclasses import replace
from math import sqrt
from typing import NamedTuple

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.models import scores, versions
from bitfleet.aggregator.models.scores import Scores, results_of
from bitfleet.aggregator.models.versions import released
from bitfleet.aggregator.planner.accuracy import FALL_POINTS, Drop, Rating, Results, pair_results
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.judging import Freshness, Pictures, Present, assess
from bitfleet.aggregator.planner.rungs.ranking import RungStatus
from bitfleet.aggregator.planner.rungs.reasons import GUESSING, NEVER_TRAINED, UNMEASURED, UNTRAINED, Objection
from bitfleet.aggregator.planner.site_tests import PairedTests, SiteResults, accuracy_in, pair_tests, pictures_in
from bitfleet.aggregator.planner.waits import LEAF
from bitfleet.aggregator.scheduler.ladder import (
    candidates,
    collected_sums,
    flipping,
    is_withdrawn,
    requests,
    validation,
    wanted_sums,
)
from bitfleet.aggregator.scheduler.ladder.flipping import plan_of
from bitfleet.aggregator.scheduler.ladder.label_check import coverage_without_substitutes
from bitfleet.aggregator.scheduler.tasks import newest_round, terms_of
from bitfleet.aggregator.scheduler.view import FleetView
from bitfleet.aggregator.storage import stored_devices, stored_sums
from bitfleet.aggregator.storage.entries import START_RUNG
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, Model
from bitfleet.export.card_facts import FLEET_AGE

# --- its accuracy, and whether devices may run it ---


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
                _has_weak_evidence(rung, rungs[TOP_RUNG]),
                leads=name == leader,
                lost_points=round(drop.points) if drop and drop.exceeds(FALL_POINTS) else 0,
            )
    return statuses


def _leading_rung(session: JobSession, top: Model) -> str:
    """Name the rung of the job's start file, while it is kept up to date and the top rung has the file's weights."""
    rung = START_RUNG.get(session) if not top.trained else None
    return rung if rung and rung in requests.requested_rungs(session) and not credit.last_move(session) else ""


def _measured(session: JobSession, row: Model) -> _Measured:
    comparable = scores.comparable(session, row.backbone)
    return _Measured(row, comparable, results_of(comparable, is_trained=bool(row.trained)))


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
    row = scores.last_measured(session, rung.row)
    record = scores.tested_accuracy(row) or scores.validated_accuracy(row)
    return replace(rating, accuracy=record.value, pictures=record.pictures) if record else rating


def _tests(one: _Measured, other: _Measured) -> PairedTests | None:
    """A rung without scores is not in use, whatever it got on the test pictures."""
    if not (one.rating and other.rating):
        return None
    before, after = (scores.site_results(each.row, each.scores) for each in (one, other))
    return pair_tests(before, after, len(one.row.coverage))


def _on_tests(row: Model, results: SiteResults) -> Rating:
    return Rating(row.version, row.rung, accuracy_in(results), pictures_in(results))


def _paired(one: _Measured, other: _Measured) -> Drop | None:
    """Rate two rungs on the best pictures that they have in common, or else on their own. None if one is unmeasured."""
    if tests := _tests(one, other):
        return Drop(_on_tests(one.row, tests.before), _on_tests(other.row, tests.after))
    own, others = pair_results(one.results, other.results)
    before = _rating(one.row, own) or one.rating
    after = _rating(other.row, others) or other.rating
    return Drop(before, after) if before and after else None


def _ranked(rung: _Measured, top: _Measured) -> Rating | None:
    drop = _paired(top, rung)
    overall = _paired(top, top)
    if drop is None or overall is None:
        return rung.rating
    accuracy = drop.after.accuracy + (overall.after.accuracy - drop.before.accuracy)
    return replace(drop.after, accuracy=min(1.0, max(0.0, accuracy)))


def _has_weak_evidence(rung: _Measured, top: _Measured) -> bool:
    if tests := _tests(top, rung):
        return tests.difference.gain > 0 and tests.rests_on_one_site
    return scores.are_on_similar(rung.scores)


def _objection(session: JobSession, job: Job, rung: _Measured | None, drop: Drop | None) -> Objection | None:
    """A rung that guesses is withheld only if another is clearly better, and so worth exceeding a budget."""
    if rung is None or drop is None:
        return UNMEASURED
    row = rung.row
    if _beats_guessing(drop.after, row.coverage) or not drop.exceeds(0):
        return None
    if row.trained or not candidates.awaits_training(session, row.rung):
        return GUESSING
    return UNTRAINED if job.training_share else NEVER_TRAINED


def _beats_guessing(rating: Rating, pictures: Pictures) -> bool:
    """Whether an accuracy is over a standard error above that of always naming the most common class."""
    guessed = max(pictures.values(), default=0) / max(1, sum(pictures.values()))
    return rating.accuracy > guessed + sqrt(guessed * (1 - guessed) / rating.pictures)


# --- whether it is current and finished, given the devices' pictures (`planner.judging`) ---


def assess_version(session: JobSession, row: Model, context: JobContext | None = None) -> Freshness:
    """Say whether a version is current. A stopped aggregator has no `context`."""
    return assess(collected_sums.recorded_inputs(row), _present(session, row, context))


def assess_progress(view: FleetView, row: Model) -> Freshness:
    """Like `assess_version`, and also find out whether it is finished."""
    present = _present(view.session, row, view.context)
    present = replace(present, awaits_flips=_awaits_flips(view, row), awaits_scores=_awaits_scores(view, row))
    return assess(collected_sums.recorded_inputs(row), present)


def card_facts(session: JobSession, row: Model) -> dict[str, str]:
    """Return the metadata that says why a version is not current. Cards get shared, so it names no device."""
    if not row.held_out:
        return {}
    clauses = assess_version(session, row).describe(row.rung, names_devices=False)
    return {FLEET_AGE: f"As of its export, {'; '.join(clauses)}."} if clauses else {}


def outdated_devices(session: JobSession, row: Model) -> set[str]:
    """Name the devices, online or not, whose pictures are not those in their sums for a version's backbone."""
    names = wanted_sums.without_current_sums(session, row)
    top = versions.current(session).backbone
    if row.backbone != top:  # that also has pictures which a device can no longer read
        behind = stored_sums.possibly_behind(session, row.backbone, top)
        names.update(sums.device for sums in behind if sums.is_older or sums.summed != sums.labels)
    names.discard("")
    return names and names - stored_devices.quarantined_names(session)


def _present(session: JobSession, row: Model, context: JobContext | None) -> Present:
    leaves = (f"{LEAF}{name}" for name in _outdated_leaves(session, row, context))
    return replace(
        collected_sums.stored_present(session, row),
        allowed_flips=plan_of(session, context).allowed if context else None,
        outdated_senders=sorted([*outdated_devices(session, row), *leaves]),
    )


def _outdated_leaves(session: JobSession, row: Model, context: JobContext | None) -> set[str]:
    """A leaf's total does not identify its pictures. Without a report, it must be no older than the top rung's."""
    ladders = context.fleet.peers.ladders(row.job) if context else {}
    reports = {name: own for name, report in ladders.items() if (own := report.backbones.get(row.backbone))}
    names = {name for name, own in reports.items() if own.news or own.outdated}
    totals = stored_sums.of_leaves(session)
    received_at = {total.leaf: total.received_at for total in totals if total.backbone == row.backbone}
    top = versions.current(session).backbone
    for total in (total for total in totals if total.backbone == top):
        own_at = received_at.get(total.leaf)
        if own_at is None or (total.leaf not in reports and own_at < total.received_at):
            names.add(total.leaf)
    return names


def _awaits_flips(view: FleetView, row: Model) -> bool:
    """The probes that decide on flips come with the top rung's sums."""
    session = view.session
    context = view.context
    if flipping.decidable_questions(session, context):
        return True
    awaits_probes = bool(plan_of(session, context).open_questions)
    for model in (row, versions.current(session)) if awaits_probes else (row,):
        if view.first(1, flipping.lagging(session, context, model) & view.names_there):
            return True
    return False


def _awaits_scores(view: FleetView, row: Model) -> bool:
    if row.is_top and not scores.of_backbone(view.session, row.backbone):
        return False  # it is measured only if something is compared with it
    last = newest_round(view.session)
    if last is not None and last.state not in FINISHED and terms_of(last).scored == row.backbone:
        return True
    return validation.can_measure(view, row) or bool(validation.evaluating(view.session, view.context, row))
