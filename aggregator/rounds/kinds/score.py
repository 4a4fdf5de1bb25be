"""Rounds in which devices measure a rung's accuracy, before any device runs it.

They classify their own pictures with the version's held-out classifiers (`protocol.classifier.held_out`). The features
are still cached from the sums, so this takes a moment.
"""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from functools import partial
from math import ceil
from typing import Any, Final

from pydantic import TypeAdapter
from sqlalchemy.orm import Session

from aggregator.context import JobContext
from aggregator.leaves.messages import RoundTerms
from aggregator.merge import MAX_UPDATES
from aggregator.models import backbone, ladder, quantizing, versions
from aggregator.rounds.kinds import collected_sums, rungs, solve, trials
from aggregator.rounds.kinds.base import Checked, Collect, Due, Occasion, Part, Rejection, RoundKind, Step, Sum, Tally
from aggregator.rounds.kinds.solve import SOLVE
from aggregator.rounds.moves import move
from aggregator.rounds.planning import Work, terms_of
from aggregator.settings.job import TOP, Job
from aggregator.storage import columns
from aggregator.storage.tables import Device, Model, Round, RoundState
from protocol.classifier import held_out
from protocol.errors import Malformed
from protocol.model.precision import Precision
from protocol.model.rungs import CAPABILITY
from protocol.wire.messages import Manifest, Offer

MOST_DEVICES: Final = 100
"""More devices would not make the accuracy more certain."""
IS_SCORING: Final = columns.ROUND_SCORED != ""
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
    """A version on trial is released if it does well enough."""

    name, sent, failure = "score", "the accuracy that they measured", "the accuracy was not measured"
    is_patient = is_sampled = True

    def settings(self, job: Job) -> frozenset[str]:  # noqa: ARG002
        return frozenset({"deadline_factor"})

    def due(self, now: Occasion) -> Iterator[Due]:
        """Also yield what comes before a measurement: making a rung, and solving its classifier."""
        lines, top = rungs.lines(now), versions.current(now.session)
        is_compared = now.context.job.training_share or [line.rung for line in lines] != [TOP]
        if lines and is_compared and not top.scores:
            yield self._score(now, top, TOP)
        for rung, row, on_trial in lines:
            if row is None and not on_trial:
                yield _make(now, rung)
            if row is not None and row.rung and all(trial.backbone != row.backbone for trial in on_trial):
                yield _solve(now, row, rung)
                if not row.scores:
                    yield self._score(now, row, rung)
            for trial in on_trial:
                if not rungs.is_in_training(trial, rung):
                    yield (self._score if trial.held_out else _solve)(now, trial, rung)

    def _score(self, now: Occasion, model: Model, rung: Precision) -> Due:
        summed = {row.leaf for row in collected_sums.usable(now.session, model) if not row.doubt}
        invited, leaves = self.devices_for(now, model), {k: v for k, v in now.leaves_for(self).items() if k in summed}
        if not (invited or leaves):
            return f"{rung} waits for a device that can measure its accuracy: one with pictures and a current agent."
        has_file = backbone.features_file(now.session, model.backbone) is not None
        has_file = has_file and model.held_out not in now.context.fleet.blobs.damaged
        return Step(self, model, invited, leaves, rung) if has_file and not rungs.just_failed(now, model) else ""

    def devices_for(self, now: Occasion, base: Model) -> Sequence[Device]:
        """Select devices whose sums the classifier was solved from. Their fixed order lets versions be compared."""
        trusted = {row.device for row in collected_sums.usable(now.session, base) if not row.doubt}
        return now.first(MOST_DEVICES, trusted & now.names_that_can(CAPABILITY))

    def able(self, now: Occasion) -> int:
        return len(now.names_that_can(CAPABILITY, MOST_DEVICES))

    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:  # noqa: ARG002
        """Divide `MOST_DEVICES` among the leaves."""
        able = max(MOST_DEVICES, sum(step.leaves.values()))
        shares = {name: ceil(count * MOST_DEVICES / able) for name, count in step.leaves.items()}
        return RoundTerms(leaves=shares, scored=step.model.backbone, ladder=True)

    def prepare(self, context: JobContext, current: Round, step: Step) -> None:  # noqa: ARG002
        current.note = f"{step.rung} is measured"

    def work_for(self, context: JobContext, current: Round, base: Model, rows: Sequence[Device]) -> dict[Device, Work]:  # noqa: ARG002
        work, size_bytes = solve.with_features(context, base), len(context.fleet.blobs.get(base.held_out))
        fields = {
            **work.fields,
            "held_out": bytes.fromhex(base.held_out),
            "held_out_bytes": size_bytes,
            "pictures": base.pictures,
        }
        return dict.fromkeys(rows, replace(work, fields=fields))

    def deadline(self, job: Job) -> tuple[float, float]:
        return SOLVE.deadline(job)

    def check(self, context: JobContext, offer: Offer, manifest: Manifest, data: bytes) -> Checked:  # noqa: ARG002
        if (pictures := held_out.decode_score(data).pictures) > manifest.samples:
            raise Malformed(f"score of {pictures} pictures: the manifest says {manifest.samples}")
        return Checked(len(data))

    def check_sum(self, context: JobContext, terms: RoundTerms, data: bytes) -> None:  # noqa: ARG002
        for score in _decoded(data).values():
            held_out.decode_score(score)

    def verdict(self, now: Occasion, current: Round, tally: Tally) -> RoundState | Rejection | None:  # noqa: ARG002
        if tally.is_waiting:
            return None
        return RoundState.MERGING if tally.ready else Rejection("no device has measured the accuracy")

    def new_sum(self, context: JobContext, current: Round) -> Scores:
        return Scores(context, current)

    def finish(self, context: JobContext, current: Round, collect: Collect) -> None:
        """Note the scores, and compare a trained backbone with the one in use."""
        collect(total := self.new_sum(context, current))
        scores = {name: asdict(held_out.decode_score(score)) for name, score in total.by_device.items()}
        with move(context, RoundState.VALIDATING) as (session, moved):
            base = session.get_one(Model, current.base_version)
            base.scores, moved.candidate = scores, base.digest
            moved.terms = moved.terms | {"objection": _objection(session, base, scores)}

    def commit(self, context: JobContext, current: Round, base: Model) -> Rejection | None:
        if why := terms_of(current).objection:
            return trials.drop(context, current, why)
        if not base.released:
            made = trials.successor(current, base, backbone=base.backbone, held_out=base.held_out, **base.solved)
            made.scores = base.scores
            return trials.release(context, current, made, base)
        with move(context, RoundState.COMMITTED) as (session, moved):
            moved.closed_at = context.fleet.clock()
            trials.serve(session, context, current)
        return None


SCORE: Final = Score()


def _make(now: Occasion, rung: Precision) -> Due:
    origin = backbone.origin(now.session)
    if str(rung) in backbone.quantized(now.session, origin.backbone):
        return partial(trials.make_rung, now.context, now.number, origin, rung)
    quantizing.request(now.context, origin.backbone, backbone.integers_of(now.session, origin), str(rung))
    return quantizing.progress(now.context, str(rung))


def _solve(now: Occasion, model: Model, rung: Precision) -> Due:
    due, stored = SOLVE.devices_for(now, model), solve.senders(now.session, model)
    leaves = {name: count for name, count in now.leaves_for(SOLVE).items() if solve.leaf_names([name]) - stored}
    coming = {row.id for row in due} if len(due) < MAX_UPDATES else now.names_there
    if lacking := solve.lacking(now.session, stored | coming | solve.leaf_names(leaves)):
        return rungs.waiting(f"The classifier of {rung}", lacking)
    is_useful = not solve.is_paced(now.session, now.context, model) and solve.is_useful(
        now.session, now.context, model, len(due) + len(leaves)
    )
    return Step(SOLVE, model, due, leaves, rung) if is_useful else ""


def _objection(session: Session, trial: Model, scores: dict[str, Any]) -> str:
    """Return why a version on trial is not released, or "" if it is. A trained backbone must beat the one in use."""
    rung, before = backbone.rung_of(trial), ladder.released(session).get(trial.rung)
    if before is None or before.backbone == trial.backbone:
        return ""
    both = sorted(scores.keys() & before.scores.keys())
    old, new = (ladder.total(each[name] for name in both) for each in (before.scores, scores))
    if not (old.held_back and new.held_back):
        return f"trained {rung} is not used: no device has compared it on held-back pictures"
    merit_before, merit = old.merit / old.held_back, new.merit / new.held_back
    if merit > merit_before:
        return ""
    merits = f"merit {merit:.2f}, before {merit_before:.2f}"
    return f"trained {rung} is no better on {new.held_back} held-back pictures: {merits}"
