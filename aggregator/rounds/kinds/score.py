"""Rounds in which devices measure a rung's accuracy, before any device runs it.

They classify their own pictures with the version's held-out classifiers (`protocol.classifier.held_out`). The features
are still cached from the sums, so this takes a moment.
"""

from collections.abc import Sequence
from dataclasses import replace
from math import ceil
from typing import Final

from pydantic import TypeAdapter

from bitfleet.aggregator.background import Lane
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.model_states import Validation
from bitfleet.aggregator.models import backbone, exports, scores, versions
from bitfleet.aggregator.models.scores import DeviceScore
from bitfleet.aggregator.planner.judging import Comparison, Judgement, Outcome, outcome_of
from bitfleet.aggregator.planner.next_work import can_release, judgement
from bitfleet.aggregator.planner.site_tests import accuracy_in, pictures_in
from bitfleet.aggregator.planner.snapshot import RungState, Version
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import committing
from bitfleet.aggregator.rounds.kinds import solve
from bitfleet.aggregator.rounds.kinds.base import Checked, Collect, RoundKind, Sum, Tally
from bitfleet.aggregator.rounds.kinds.solve import SOLVE
from bitfleet.aggregator.rounds.moves import move
from bitfleet.aggregator.scheduler import decisions, ladder
from bitfleet.aggregator.scheduler.ladder import (
    budgeted,
    candidates,
    fine_tuning,
    second_opinions,
    stages,
    validation,
    wanted_sums,
)
from bitfleet.aggregator.scheduler.ladder.flipping import plan_of
from bitfleet.aggregator.scheduler.tasks import Work, mark_missed, tasks_of, terms_of, was_put_off
from bitfleet.aggregator.scheduler.view import FleetView, Part, Rejection, Step
from bitfleet.aggregator.storage import columns, history, stored_devices, stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model, Round, RoundCode, RoundState, Task
from bitfleet.aggregator.transport.leaves.messages import RoundTerms
from bitfleet.common.number_formats import plural
from bitfleet.protocol.classifier import held_out
from bitfleet.protocol.classifier.feature_sums import FOLDS, HELD_OUT_FOLDS
from bitfleet.protocol.classifier.held_out import decode_report, decode_with_score
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.rungs import needs_training, parse_rung
from bitfleet.protocol.wire.messages import Manifest, Offer

_OF_LEAF: Final = TypeAdapter(dict[str, str])


class Scores(Sum):
    """Each device's newest score. One that is late may be of an earlier version than the round's."""

    def __init__(self, context: JobContext, current: Round) -> None:
        super().__init__(context, current)
        self.by_device = dict[str, DeviceScore]()
        with context.store.reading() as session:
            self._tasks = stored_tasks.merged_scores(session, current.number)

    def add(self, update: Part) -> None:
        self.parts.append(update)
        report = decode_report(self.read(update.digest))
        score, grouping = decode_with_score(report.score)
        measured = DeviceScore(
            score,
            *self._tasks[update.task],
            grouping=grouping,
            twin_share=report.twin_share,
            test_source=report.test_source,
            test=next(iter(report.test), None),
        )
        if measured.version >= self.by_device.get(update.device, measured).version:
            self.by_device[update.device] = measured

    def merge(self, of_leaf: Part) -> None:
        for device, score in _decoded(self.read(of_leaf.digest)).items():
            self.by_device[device] = DeviceScore(held_out.decode_score(score), self.current.base_version)

    def to_bytes(self) -> bytes:
        """The root takes all scores of a leaf for those of the round's version."""
        own = {name: each.score for name, each in self.by_device.items() if each.version == self.current.base_version}
        return _OF_LEAF.dump_json({name: held_out.encode_score(score).hex() for name, score in own.items()})


def _decoded(data: bytes) -> dict[str, bytes]:
    try:
        return {name: bytes.fromhex(score) for name, score in _OF_LEAF.validate_json(data).items()}
    except ValueError as error:
        raise Malformed("scores of a leaf: expected a JSON object of hexadecimal strings") from error


class Score(RoundKind):
    """A candidate is approved if it does well enough. Scores that come late are merged in the next round."""

    name = RoundCode.SCORE
    sent = "the accuracy that they measured"
    failure = "the accuracy was not measured"
    is_patient = is_sampled = outlasts = True

    def settings(self, job: Job) -> frozenset[str]:  # noqa: ARG002
        return frozenset({"deadline_factor"})

    def devices_for(self, view: FleetView, base: Model) -> Sequence[Device]:
        return validation.scorers(view, base)

    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:  # noqa: ARG002
        """Divide the sample of devices among the leaves."""
        with context.store.reading() as session:
            room = validation.room_for(session, context, step.model)
        able = max(1, room, sum(step.leaves.values()))
        shares = {name: ceil(count * room / able) for name, count in step.leaves.items()}
        return RoundTerms(leaves=shares, scored=step.model.backbone, ladder=True, rung=step.rung)

    def prepare(self, context: JobContext, current: Round, step: Step) -> None:
        current.note = f"{context.job.rung_name(step.rung)} is being measured"

    def work_for(self, context: JobContext, current: Round, base: Model, rows: Sequence[Device]) -> dict[Device, Work]:  # noqa: ARG002
        work = solve.with_features(context, base)
        size_bytes = len(context.fleet.blobs.get(base.held_out))
        fields = {
            **work.fields,
            "held_out": bytes.fromhex(base.held_out),
            "held_out_bytes": size_bytes,
            "pictures": base.pictures,
            "wants_report": True,
        }
        with context.store.reading() as session:
            urgencies = budgeted.urgency_of_scores(session, base, [row.id for row in rows])
            fields["turns"] = plan_of(session, context).in_sums
            trainers = _possible_trainers(session, context, base, rows)
        by_folds = {folds: replace(work, fields=fields | {"folds": folds}) for folds in (HELD_OUT_FOLDS, FOLDS)}
        offers = {row: by_folds[HELD_OUT_FOLDS if row.id in trainers else FOLDS] for row in rows}
        for row in rows:
            if test_source := validation.tests_to_score(context, row.info.test_source):
                offers[row] = replace(offers[row], fields={**offers[row].fields, "test_source": test_source})
        return budgeted.with_flags(offers, urgencies)

    def deadline(self, job: Job) -> tuple[float, float]:
        return SOLVE.deadline(job)

    def outdated(self, context: JobContext, current: Round) -> str:
        return candidates.why_outdated(context, current)

    def offer_again(self, session: JobSession, context: JobContext, device: Device) -> None:  # noqa: ARG002
        """The device may have lost its offer, and the version may be gone. The next round asks it again."""
        tasks = (task for task in stored_tasks.open_tasks(session, device.id) if task.kind == RoundCode.SCORE)
        mark_missed(session, Task.id.in_([task.id for task in tasks if task.closed_at is not None]))

    def still_counts(self, session: JobSession, job: Job, over: Round) -> bool:  # noqa: ARG002
        return terms_of(over).scored in session.once(ladder.backbones)

    def late(self, job: Job, current: Round) -> columns.Condition:  # noqa: ARG002
        return stored_tasks.is_score_for(terms_of(current).scored)

    def check(self, context: JobContext, offer: Offer, manifest: Manifest, data: bytes) -> Checked:  # noqa: ARG002
        if (pictures := decode_with_score(decode_report(data).score)[0].pictures) > manifest.samples:
            raise Malformed(f"score of {pictures} pictures: the manifest says {manifest.samples}")
        return Checked(len(data))

    def check_sum(self, context: JobContext, terms: RoundTerms, data: bytes) -> None:  # noqa: ARG002
        for score in _decoded(data).values():
            held_out.decode_score(score)

    def verdict(self, view: FleetView, current: Round, tally: Tally) -> RoundState | Rejection | None:
        if tally.is_waiting:
            return None
        if tally.ready or not tally.offered:  # without devices, the round judges the scores that are stored
            return RoundState.MERGING
        only_leaves_were_asked = not tasks_of(view.session, current.number)  # they report their own failures
        if tally.must_yield or tally.gone or only_leaves_were_asked or was_put_off(view.session, [current.number]):
            return Rejection("more scores are collected when their devices send them", ending=Ending.PAUSED)
        return Rejection("no device has measured the accuracy")

    def new_sum(self, context: JobContext, current: Round) -> Scores:
        return Scores(context, current)

    def finish(self, context: JobContext, current: Round, collect: Collect) -> None:
        collect(total := self.new_sum(context, current))
        with move(context, RoundState.VALIDATING) as (session, moved):
            base = session.get_one(Model, current.base_version)
            scores.record_scores(session, base.backbone, total.by_device)
            _drop_unrenewed(session, context, base)
            moved.candidate = base.digest

    def commit(self, context: JobContext, current: Round, base: Model) -> Rejection | None:
        """Judge a candidate, and release it if it is up to date. Otherwise it is solved once more."""
        is_approved = False
        if base.on_trial:
            with context.store.reading() as session:
                rung, candidate = validation.with_candidate(session, context, base)
                is_current = not wanted_sums.has_changed(session, context, base)
            found = judgement(rung, candidate)
            made = candidates.successor(current, base, backbone=base.backbone, held_out=base.held_out, **base.solved)
            is_compared = rung.released is not None and found is not Judgement.UNDECIDED and not base.is_approved
            if is_compared and scores.needs_test(context, base):
                rung, candidate = _with_hold_out(context, made, base)
                found = judgement(rung, candidate)
            if found is not Judgement.UNDECIDED and (outcome := outcome_of(candidate.comparison)):
                with context.store.transaction() as session:
                    if last := fine_tuning.own_last_round(session, base):
                        last.terms = last.terms | {"outcome": outcome.value}
                    _log_result(session, base, outcome)
                    if found is Judgement.APPROVED:
                        _note_approval(session, context, current, base, candidate.comparison)
                    if found is Judgement.NO_BETTER and needs_training(parse_rung(base.rung)):
                        decisions.offer_rungs(session, context, current.number)  # devices may now run it untrained
            if found in {Judgement.NO_BETTER, Judgement.NOT_COMPARED}:
                objection = _objection(context.job.rung_name(rung.name), found, candidate.comparison)
                return candidates.drop(context, current, objection, Ending.NO_BETTER)
            is_approved = found is Judgement.APPROVED
            if is_current and can_release(rung, replace(candidate, is_approved=is_approved)):
                return committing.release(context, current, made, base)
        with move(context, RoundState.COMMITTED) as (session, moved):
            moved.closed_at = context.fleet.clock()
            if is_approved:
                stages.approve(session.get_one(Model, base.version))
            if base.released:
                decisions.offer_rungs(session, context, current.number)
        return None


SCORE: Final = Score()


def _with_hold_out(context: JobContext, made: Model, base: Model) -> tuple[RungState, Version]:
    """Test a candidate on the aggregator's pictures, with the file that its release would have. Raises NotYet."""
    (file,) = exports.keep_in_lane(context, Lane.EXPORT, made, [made.rung])
    with context.store.transaction() as session:
        row = session.get_one(Model, base.version)
        scores.record_test(session, context, row, file)
        return validation.with_candidate(session, context, row)


def _note_approval(session: JobSession, context: JobContext, current: Round, base: Model, found: Comparison) -> None:
    if found.goes_back:
        rung = context.job.rung_name(base.rung)
        note = f"{rung} returns to the pretrained network, which is better {_describe_evidence(found)}"
        session.get_one(Round, current.number).note = note
    else:
        second_opinions.record(session, context, session.get_one(Model, base.version))


def _describe_evidence(comparison: Comparison) -> str:
    if tests := comparison.tests:
        accuracies = f"{accuracy_in(tests.after):.0%} against {accuracy_in(tests.before):.0%}"
        return f"on {plural(pictures_in(tests.after), 'test picture')}: {accuracies}"
    return f"on {plural(comparison.after.held_back, 'validation picture')}"


def _log_result(session: JobSession, candidate: Model, outcome: Outcome) -> None:
    if not candidate.trained_in:
        return
    baseline = versions.released(session)[candidate.rung]
    of_baseline, of_candidate = validation.paired_scores(session, candidate, baseline)
    before, pictures_before = scores.on_validation(of_baseline)
    after, pictures = scores.on_validation(of_candidate)
    with history.changing_totals(session, candidate.job, candidate.trained_in[-1]) as entry:
        entry.results[candidate.rung] = Validation(
            rung=candidate.rung,
            outcome=outcome.value,
            before=before,
            after=after,
            pictures_before=pictures_before,
            pictures=pictures,
            baseline=baseline.version,
            candidate=candidate.version,
        )


def _drop_unrenewed(session: JobSession, context: JobContext, model: Model) -> None:
    """Drop the old scores of devices that no longer measure a rung, or they would count for ever."""
    last = scores.of_backbone(session, model.backbone)
    old = {device for device, measured in last.items() if measured.version != model.version}
    if old.isdisjoint(budgeted.members(session)):
        return
    dropped = old & budgeted.spared_scores(session, context, model, validation.able_to_score(session, model))
    if scores.total(scores.only(last, last.keys() - dropped)).pictures:
        scores.remove_devices(session, model, dropped)


def _possible_trainers(session: JobSession, context: JobContext, base: Model, rows: Sequence[Device]) -> set[str]:
    """Name the devices whose pictures a backbone may have been fine-tuned on.

    Leaves and their root do not know each other's rounds. And a device that has joined since may have the pictures of
    a trainer that has left.
    """
    if not backbone.is_trained(session, base):
        return set()
    trainers = stored_tasks.devices_merged_in(session, tuple(base.trained_in))
    is_known = trainers and context.fleet.peers.is_alone
    if is_known and stored_devices.trusted_among(session, frozenset(trainers)) == trainers:
        return trainers
    return {row.id for row in rows}


def _objection(rung: str, found: Judgement, comparison: Comparison) -> str:
    if found is Judgement.NOT_COMPARED:
        return f"fine-tuned {rung} was not used: no device had compared it on validation pictures"
    if comparison.goes_back:
        return f"{rung} stays fine-tuned: the pretrained network is not clearly better {_describe_evidence(comparison)}"
    if comparison.tests and comparison.tests.difference.is_loss(0.0):
        return f"fine-tuned {rung} was worse {_describe_evidence(comparison)}"
    if comparison.needs_proof and outcome_of(comparison) is Outcome.UNPROVEN:
        pictures = plural(comparison.after.held_back, "similar picture")
        return f"fine-tuned {rung} gained too little on {pictures}; add test pictures or labels of another day"
    before = round(comparison.before.validation_score, 2)
    after = round(comparison.after.validation_score, 2)
    if outcome_of(comparison) is Outcome.UNPROVEN:
        verdict = "gained too little"
    else:
        verdict = "was slightly worse" if after == before else "was worse"
    values = f"validation score {after:.2f}, before {before:.2f}"
    return f"fine-tuned {rung} {verdict} on {comparison.after.held_back} validation pictures: {values}"
