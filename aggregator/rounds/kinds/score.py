"""Rounds in which devices measure a rung's accuracy, before any device runs it.

They classify their own pictures with the version's held-out classifiers (`protocol.classifier.held_out`). The features
are still cached from the sums, so this takes a moment.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from math import ceil
from typing import Final

from pydantic import TypeAdapter
from sqlalchemy import ColumnElement, Select, select

from aggregator.context import JobContext
from aggregator.leaves.messages import RoundTerms
from aggregator.leaves.registry import AWAY_S
from aggregator.models import ladder, scores
from aggregator.policy.pretrained import can_release, judgement
from aggregator.policy.reasons import Ending
from aggregator.policy.snapshot import Comparison
from aggregator.policy.trials import Judgement, outcome_of
from aggregator.rounds.kinds import budgeted, schedule, solve, trials, version_state, wanted_sums
from aggregator.rounds.kinds.base import Checked, Collect, Occasion, Part, Rejection, RoundKind, Step, Sum, Tally
from aggregator.rounds.kinds.solve import SOLVE
from aggregator.rounds.moves import move
from aggregator.rounds.planning import Work, terms_of
from aggregator.settings.job import Job
from aggregator.storage import columns
from aggregator.storage.store import JobSession
from aggregator.storage.tables import FINISHED, Device, LeafSum, Model, Round, RoundCode, RoundState, Task, Update
from aggregator.tasks import OPEN_TASKS, mark_missed, tasks_of, was_put_off
from protocol.classifier import held_out
from protocol.errors import Malformed
from protocol.wire.messages import Manifest, Offer

_OF_LEAF: Final = TypeAdapter(dict[str, str])


class Scores(Sum):
    """Each device's encoded score. Versions are compared on the devices that have measured both."""

    def __init__(self, context: JobContext, current: Round) -> None:
        super().__init__(context, current)
        self.by_device = dict[str, bytes]()

    def add(self, update: Part) -> None:
        self.parts.append(update)
        self.by_device[update.device] = self.read(update.digest)

    def merge(self, of_leaf: Part) -> None:
        self.by_device |= _decoded(self.read(of_leaf.digest))

    def to_bytes(self) -> bytes:
        return _OF_LEAF.dump_json({name: score.hex() for name, score in self.by_device.items()})


def _decoded(data: bytes) -> dict[str, bytes]:
    try:
        return {name: bytes.fromhex(score) for name, score in _OF_LEAF.validate_json(data).items()}
    except ValueError as error:
        raise Malformed("scores of a leaf: expected a JSON object of hexadecimal strings") from error


class Score(RoundKind):
    """A version on trial is approved if it does well enough. Scores that come late are merged in the next round."""

    name = RoundCode.SCORE
    sent = "the accuracy that they measured"
    failure = "the accuracy was not measured"
    is_patient = is_sampled = outlasts = True

    def settings(self, job: Job) -> frozenset[str]:  # noqa: ARG002
        return frozenset({"deadline_factor"})

    def devices_for(self, now: Occasion, base: Model) -> Sequence[Device]:
        """Select devices whose sums the classifier was solved from. Their fixed order lets versions be compared."""
        room = _room(base)
        return now.first(room, _to_ask(now, base, version_state.able_to_score(now.session, base))) if room else []

    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:  # noqa: ARG002
        """Divide the sample of devices among the leaves."""
        room = _room(step.model)
        able = max(1, room, sum(step.leaves.values()))
        shares = {name: ceil(count * room / able) for name, count in step.leaves.items()}
        return RoundTerms(leaves=shares, scored=step.model.backbone, ladder=True, rung=str(step.rung))

    def prepare(self, context: JobContext, current: Round, step: Step) -> None:  # noqa: ARG002
        current.note = f"{step.rung} is being measured"

    def work_for(self, context: JobContext, current: Round, base: Model, rows: Sequence[Device]) -> dict[Device, Work]:  # noqa: ARG002
        work, size_bytes = solve.with_features(context, base), len(context.fleet.blobs.get(base.held_out))
        fields = {
            **work.fields,
            "held_out": bytes.fromhex(base.held_out),
            "held_out_bytes": size_bytes,
            "pictures": base.pictures,
        }
        with context.store.reading() as session:
            urgencies = budgeted.urgency_of_scores(session, base, [row.id for row in rows])
        return budgeted.with_flags(dict.fromkeys(rows, replace(work, fields=fields)), urgencies)

    def deadline(self, job: Job) -> tuple[float, float]:
        return SOLVE.deadline(job)

    def outdated(self, context: JobContext, current: Round) -> str:
        return trials.why_outdated(context, current)

    def offer_again(self, session: JobSession, context: JobContext, device: Device) -> None:  # noqa: ARG002
        """The device may have lost its offer, and the version may be gone. The next round asks it again."""
        over = select(Round.number).where(Round.kind == RoundCode.SCORE, Round.state.in_(FINISHED))
        mark_missed(session, (Task.device == device.id) & Task.round.in_(over))

    def still_counts(self, session: JobSession, job: Job, over: Round) -> bool:  # noqa: ARG002
        return terms_of(over).scored in session.once(ladder.backbones)

    def late(self, job: Job, current: Round) -> ColumnElement[bool]:  # noqa: ARG002
        return Update.round.in_(_rounds_of(terms_of(current).scored))

    def check(self, context: JobContext, offer: Offer, manifest: Manifest, data: bytes) -> Checked:  # noqa: ARG002
        if (pictures := held_out.decode_score(data).pictures) > manifest.samples:
            raise Malformed(f"score of {pictures} pictures: the manifest says {manifest.samples}")
        return Checked(len(data))

    def check_sum(self, context: JobContext, terms: RoundTerms, data: bytes) -> None:  # noqa: ARG002
        for score in _decoded(data).values():
            held_out.decode_score(score)

    def verdict(self, now: Occasion, current: Round, tally: Tally) -> RoundState | Rejection | None:
        if tally.is_waiting:
            return None
        if tally.ready or not tally.offered:  # without devices, the round judges the scores that are stored
            return RoundState.MERGING
        only_leaves_were_asked = not tasks_of(now.session, current.number)  # they report their own failures
        if tally.must_yield or tally.gone or only_leaves_were_asked or was_put_off(now.session, [current.number]):
            return Rejection("more scores are collected when their devices send them", ending=Ending.PAUSED)
        return Rejection("no device has measured the accuracy")

    def new_sum(self, context: JobContext, current: Round) -> Scores:
        return Scores(context, current)

    def finish(self, context: JobContext, current: Round, collect: Collect) -> None:
        collect(total := self.new_sum(context, current))
        measured = {name: held_out.decode_score(score) for name, score in total.by_device.items()}
        with move(context, RoundState.VALIDATING) as (session, moved):
            base = session.get_one(Model, current.base_version)
            base.scores = scores.with_new(base, measured)
            _drop_unrenewed(session, context, base)
            moved.candidate = base.digest

    def commit(self, context: JobContext, current: Round, base: Model) -> Rejection | None:
        """Judge a version on trial, and release it if it is up to date. Otherwise it is solved once more."""
        is_approved = False
        if base.on_trial:
            with context.store.reading() as session:
                rung, trial = version_state.with_trial(session, context, base)
                is_current = not wanted_sums.has_changed(session, context, base)
            found = judgement(rung, trial)
            if found is not Judgement.UNDECIDED and (outcome := outcome_of(trial.comparison)):
                with context.store.transaction() as session:
                    schedule.note_outcome(session, base, outcome)
            if found in {Judgement.NO_BETTER, Judgement.NOT_COMPARED}:
                return trials.drop(context, current, _objection(rung.name, found, trial.comparison), Ending.NO_BETTER)
            is_approved = found is Judgement.APPROVED
            if is_current and can_release(rung, replace(trial, is_approved=is_approved)):
                made = trials.successor(current, base, backbone=base.backbone, held_out=base.held_out, **base.solved)
                made.scores = scores.as_own(base)
                return trials.release(context, current, made, base)
        with move(context, RoundState.COMMITTED) as (session, moved):
            moved.closed_at = context.fleet.clock()
            session.get_one(Model, base.version).is_approved = is_approved
            if base.released:
                trials.serve(session, context, current)
        return None


SCORE: Final = Score()


def _drop_unrenewed(session: JobSession, context: JobContext, model: Model) -> None:
    """Drop the inherited scores of devices that no longer measure a rung, or they would count for ever."""
    inherited = model.scores.keys() - scores.fresh(model)
    if inherited.isdisjoint(budgeted.members(session)):
        return
    spared = budgeted.spared_scores(session, context, model, version_state.able_to_score(session, model))
    kept = model.scores.keys() - (inherited & spared)
    if scores.total(model, kept).pictures:
        model.scores = {name: score for name, score in model.scores.items() if name in kept}


def waiting_for_energy(now: Occasion, model: Model) -> set[str]:
    """Name the devices that have yet to measure a version's backbone, and do so when they have the energy."""
    unscored = budgeted.without_energy(now.session) - model.scores.keys()
    if not (unscored and model.held_out):
        return set()
    expected = version_state.expected_to_score(now.session, now.context, model)
    return budgeted.waiting_to_score(now.session, model, unscored & expected)


def can_measure(now: Occasion, model: Model) -> bool:
    """Whether a round would bring more scores for a version."""
    if not model.held_out or model.held_out in now.context.fleet.blobs.damaged:
        return False
    if _has_late_scores(now, model):
        return True
    if not _room(model):
        return False
    able = version_state.able_to_score(now.session, model)
    return bool(leaves_for(now, model) or now.first(1, _to_ask(now, model, able)))


def scorers_at_leaf(now: Occasion, model: Model, able: set[str]) -> int:
    """Count the devices that a leaf could ask, or 1 for scores that it has not submitted."""
    if not model.held_out:
        return 0
    return len(_to_ask(now, model, able)) or int(_has_late_scores(now, model))


def leaves_for(now: Occasion, model: Model) -> dict[str, int]:
    """Return the leaves that can add scores. A report on the version before it, or from before a round, is stale."""
    ladders = now.context.fleet.leaves.ladders(now.context.name) if now.context.fleet.leaves else {}
    parts = {name: each.backbones.get(model.backbone) for name, each in ladders.items()}
    able = {name: part.scorers for name, part in parts.items() if part and part.version == model.version}
    if not any(able.values()) or wanted_sums.awaits_reports(now.context, model):
        return {}
    rounds = _rounds_of(model.backbone).where(Round.base_version == model.version)
    is_recent = LeafSum.received_at > now.context.fleet.clock() - AWAY_S
    answered = set(now.session.scalars(select(LeafSum.leaf).where(LeafSum.round.in_(rounds), is_recent)))
    return {name: count for name, count in able.items() if count and name not in answered}


def _room(model: Model) -> int:
    return max(0, scores.MOST_DEVICES - len(scores.fresh(model)))


def _to_ask(now: Occasion, model: Model, able: set[str]) -> set[str]:
    """Name those that are `able` and online, and have neither measured this version nor just been asked."""
    due = able - scores.fresh(model)
    if not due:
        return due
    due -= budgeted.spared_scores(now.session, now.context, model, able)
    due -= budgeted.waiting_to_score(now.session, model, due)
    is_recent = Task.offered_at > now.context.fleet.clock() - wanted_sums.WAIT_S
    working = select(Task.device).where(
        Task.round.in_(_rounds_of(model.backbone)), Task.state.in_(OPEN_TASKS), is_recent
    )
    return (due & now.names_there) - set(now.session.scalars(working))


def _rounds_of(backbone: str) -> Select[int]:
    return select(Round.number).where(Round.kind == RoundCode.SCORE, columns.ROUND_SCORED == backbone)


def unmerged(backbones: Collection[str]) -> ColumnElement[bool]:
    """SQL condition for the scores of these backbones that came after their round."""
    rounds = select(Round.number).where(Round.kind == RoundCode.SCORE, columns.ROUND_SCORED.in_(backbones))
    trusted = select(Device.id).where(Device.quarantined == "")
    return Update.accepted & Update.merged.is_(None) & Update.round.in_(rounds) & Update.device.in_(trusted)


def _has_late_scores(now: Occasion, model: Model) -> bool:
    return now.session.scalar(select(Update.task).where(unmerged([model.backbone])).limit(1)) is not None


def _objection(rung: str, found: Judgement, comparison: Comparison) -> str:
    if found is Judgement.NOT_COMPARED:
        return f"trained {rung} is not used: no device has compared it on held-back pictures"
    before = comparison.before
    after = comparison.after
    values = f"validation score {after.merit / after.held_back:.2f}, before {before.merit / before.held_back:.2f}"
    return f"trained {rung} is worse on {after.held_back} held-back pictures: {values}"
