"""Rounds that train a rung of a job with a solved classifier, at the rung's own precision and input size.

The classifier stays fixed, which lets devices with different classes train together. It has not seen the labels of the
pictures that training holds back. A training takes several rounds, with a rate that falls along a cosine, and each
makes a version on trial. After the last one, `score` has the classifier solved again and the result measured.
"""

from collections.abc import Iterator, Sequence
from math import cos, pi, sqrt
from typing import Final

import numpy as np
from sqlalchemy import select
from sqlalchemy.orm import Session

from aggregator import classes, devices
from aggregator.allocation.backends import reported
from aggregator.budgets import training_budget
from aggregator.budgets.training_budget import DAY_S
from aggregator.context import JobContext
from aggregator.leaves.messages import RoundTerms
from aggregator.merge import MAX_UPDATES
from aggregator.merge.global_model import GlobalModel, profile_specs, shared_specs
from aggregator.models import backbone, base_models, ladder, quantizing, versions
from aggregator.models.trainable import trainable
from aggregator.rounds import adaptive_rates
from aggregator.rounds.failures import NEWS
from aggregator.rounds.kinds import collected_sums, rungs, solve, trials, weights
from aggregator.rounds.kinds.base import Collect, Due, Occasion, Rejection, Step, Tally
from aggregator.rounds.kinds.solve import SOLVE
from aggregator.rounds.kinds.weights import WeightKind, WeightSum
from aggregator.rounds.planning import Coding, Work, seed_of, terms_of
from aggregator.rounds.steps import announced
from aggregator.settings.job import TOP, Job
from aggregator.storage import columns
from aggregator.storage.tables import Device, DeviceSums, Model, Round, RoundState
from protocol.classifier import held_out
from protocol.classifier.ridge import SHARPNESS
from protocol.cli.text import plural, span
from protocol.codec.recipe import Recipe
from protocol.costs.backends import CPU
from protocol.costs.energy import MJ_PER_J
from protocol.model.method import TUNE as CAPABILITY
from protocol.model.method import Method
from protocol.model.precision import Precision
from protocol.model.rungs import needs_training, network_of, parse_rung, precision_of

RATE: Final = 0.15
"""Adam's rate for a `learning_rate` of 1, as a fraction of the weights' range."""
FEW_BITS_RATE: Final = 1.0
"""The same below four bits, where a weight has further to go until its code changes."""
LEAST_PASSES: Final = 80
"""Pictures per device and round. With fewer, an update would hardly be worth its bytes."""
LOGIT_SCALE: Final = 3.0
"""Times √classes, this scale of the classifier's scores gives probabilities that match its accuracy."""
PASS_COST: Final = 6.0
"""Training on a picture takes at most the energy of this many inferences at W8A8 and the same size."""
LEAST_HELD_BACK: Final = 8
"""With fewer held-back pictures, nobody could tell whether training has helped."""
GROWTH: Final = 0.25
"""A rung is trained again when the number of pictures has changed by this fraction, or there is a new class."""
MOST_FAILURES: Final = 3
"""Training rounds that may fail in a day. Each one costs the devices energy."""
IS_TUNING: Final = columns.ROUND_METHOD != ""


class Tune(WeightKind):
    """New pictures take priority over training, and abort its round."""

    name, sent = "tune", "trained layers of {rung}"

    def settings(self, job: Job) -> frozenset[str]:
        return frozenset({"training_share"}).union(weights.SETTINGS | {"training_passes"} if job.training_share else ())

    def due(self, now: Occasion) -> Iterator[Due]:
        context = now.context
        if not context.job.training_share or quantizing.is_running(context):  # a device is waiting for the new rung
            return
        if old := rungs.old_leaves(context):
            yield f"Training waits for a newer release on leaf aggregator {old[0]}."
        for rung, row, on_trial in rungs.lines(now):
            if row is not None and row.scores:
                found = self._train(now, rung, row, on_trial)
                yield "" if isinstance(found, Step) and solve.has_news(now) else found

    def _train(self, now: Occasion, rung: Precision, row: Model, on_trial: Sequence[Model]) -> Due:
        session, context, job = now.session, now.context, now.context.job
        trial = next((each for each in on_trial if each.backbone != row.backbone), None)
        if trial is None:
            if (why_not := _why_not_begin(session, context, rung, row)) is not None:
                return why_not
        elif not rungs.is_in_training(trial, rung):
            return ""
        ready = now.first(MAX_UPDATES)
        there = {each.id for each in ready} if len(ready) < MAX_UPDATES else now.names_there
        if lacking := solve.lacking(session, there | solve.leaf_names(now.leaves_for(SOLVE))):
            return rungs.waiting(f"Training of {rung}", lacking)
        invited, leaves = _trainers(session, context, ready, rung), now.leaves_for(self)
        if len(invited) + sum(leaves.values()) < job.least:
            why = next(((each.id, why) for each in ready if (why := why_unable(job, each, rung))), None)
            cause = f"{why[0]} cannot, because {why[1]}" if why else "see 'devices' and 'training-budget'"
            return f"Training of {rung} waits for {plural(job.least, 'device')} that can train it: {cause}."
        failed = select(Round.note).where(IS_TUNING, Round.state == RoundState.ABORTED, Round.note != NEWS)
        notes = session.scalars(
            failed.where(Round.closed_at > context.fleet.clock() - DAY_S).order_by(Round.number)
        ).all()
        if len(notes) >= MOST_FAILURES:
            return f"Training pauses for a day, since {len(notes)} rounds have failed; the last: {notes[-1]}."
        return (
            "" if rungs.just_failed(now, trial or row) else Step(self, trial or row, now.select(invited), leaves, rung)
        )

    def devices_for(self, now: Occasion, base: Model) -> Sequence[Device]:  # noqa: ARG002
        return now.select(_trainers(now.session, now.context, now.first(MAX_UPDATES), TOP))

    def able(self, now: Occasion) -> int:
        return len(_trainers(now.session, now.context, now.with_pictures(MAX_UPDATES), TOP))

    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:  # noqa: ARG002
        """Also store the model that devices start from."""
        job, row, rung, rounds = context.job, step.model, step.rung, rungs.rounds_of(step.rung)
        start = _first_start(context, row, rung) if row.released else context.models.read(row.digest)
        rate = job.learning_rate * (FEW_BITS_RATE if needs_training(rung) else RATE)
        with context.store.reading() as session:
            pictures, known = _extent(session)
        return RoundTerms(
            learning_rate=rate * (1 + cos(pi * (row.trained % rounds + 0.5) / rounds)) / 2,
            steps=list(_codec_steps(context, row, start)),
            leaves=dict(step.leaves),
            method=method_of(job),
            ladder=True,
            rung=str(rung),
            start=context.models.write(start) if row.released else row.digest,
            architecture=start.architecture,
            most_steps=max(1, _passes(job, len(step.devices) + sum(step.leaves.values())) // job.batch),
            trained_pictures=pictures,
            trained_classes=known,
        )

    def prepare(self, context: JobContext, current: Round, step: Step) -> None:
        start, rounds = context.models.read(terms_of(current).start), rungs.rounds_of(step.rung)
        names = str(precision_of(step.rung))
        current.coding = adaptive_rates.decide(context, current.number, start, step.devices, names, among_others=True)
        current.note = f"{step.rung} is trained, round {step.model.trained % rounds + 1} of {rounds}"

    def work_for(self, context: JobContext, current: Round, base: Model, rows: Sequence[Device]) -> dict[Device, Work]:
        job, number, terms = context.job, current.number, terms_of(current)
        start, precision = context.models.read(terms.start), str(precision_of(parse_rung(terms.rung)))
        with context.store.reading() as session:  # devices have a base model only from the last round of this training
            last = select(Round.number).where(IS_TUNING, Round.number < number).order_by(Round.number.desc())
            anew = base.released or session.scalar(last.limit(1)) != base.version
        coding, seed = Coding.of(job, number, current.coding), seed_of(job, number, precision)
        model = base_models.make(context, number, precision, start, seed, coding.downlink, anew=anew)
        fields = {
            "architecture": start.architecture,
            "table": start.network.digest,
            "classes": classes.names_of(context)[: start.network.classes],
            "method": terms.method,
            "epochs": job.epochs,
            "most_steps": terms.most_steps,
            "codec_steps": tuple(terms.steps),
        }
        return {row: Work(precision, model, coding.recipe(row), len(rows) > 1, fields) for row in rows}

    def deadline(self, job: Job) -> tuple[float, float]:
        """The rounds before it were far shorter."""
        return 0.0, job.deadline_s

    def outdated(self, context: JobContext, current: Round) -> str:  # noqa: ARG002
        return "" if terms_of(current).start else trials.OF_EARLIER_RELEASE

    def verdict(self, now: Occasion, current: Round, tally: Tally) -> RoundState | Rejection | None:  # noqa: ARG002
        if solve.has_news(now):
            return Rejection(NEWS)
        if tally.is_waiting:
            return None
        return RoundState.MERGING if tally.ready else Rejection("no device has trained layers")

    def new_sum(self, context: JobContext, current: Round) -> WeightSum:
        return WeightSum(context, current, context.models.read(terms_of(current).start))

    def finish(self, context: JobContext, current: Round, collect: Collect) -> None:
        collect(total := self.new_sum(context, current))
        model, memory = weights.stepped(context, current, total.base, total.model())
        weights.propose(context, total, backbone.with_frozen(model, total.base), memory)

    def commit(self, context: JobContext, current: Round, base: Model) -> None:
        made = trials.successor(current, base, backbone="", held_out="")
        made.trained += 1
        is_last = not rungs.is_in_training(made, parse_rung(backbone.rung_of(made)))
        trials.keep(context, made, base, trials.features(context, made) if is_last else None)


TUNE: Final = Tune()


def method_of(job: Job) -> str:
    """Return the method for all rungs. Steps are learned unless the job has `qat`, and each rung trains on its own."""
    given = Method.parse(job.method)
    return str(Method("qat" if given.base == "qat" else "oqfl", kure=given.kure, stored=True, tune=True))


def why_unable(job: Job, device: Device, rung: Precision) -> str:
    """Say why a device cannot train a rung. Empty if it can."""
    if not (device.info_or_blank.trains and devices.knows_rungs(device)):
        return "its agent is too old" if device.info_or_blank.trains else "it has no trainer"
    if CAPABILITY not in device.info.codecs:
        return "its agent has no compiled kernels"
    return devices.lacks_memory(device, network_of(rung, job.network), (precision_of(rung),), method_of(job), job.batch)


def _trainers(session: Session, context: JobContext, ready: Sequence[Device], rung: Precision) -> list[Device]:
    """Select the devices that can train a rung, whose labels are trusted, and whose training budget covers a round."""
    job, doubted = context.job, set(session.scalars(select(DeviceSums.device).where(DeviceSums.doubt != "")))
    able = [row for row in ready if row.id not in doubted and not why_unable(job, row, rung)]
    accounts = training_budget.accounts(session, able, context.fleet.clock())
    while short := [
        row
        for row in able
        if row.id in accounts
        and accounts[row.id].spent_j + _round_j(job, row, rung, len(able)) > accounts[row.id].limit_j
    ]:
        able = [row for row in able if row not in short]  # the others then get a larger share
    return able


def _passes(job: Job, devices: int) -> int:
    return max(LEAST_PASSES, job.training_passes // (rungs.ROUNDS * devices))


def _round_j(job: Job, device: Device, rung: Precision, devices: int) -> float:
    """Estimate a round's energy on a device from that of its inferences, with its first download and its update."""
    network = network_of(rung, job.network)
    top_mj = next((each.energy_mj for each in device.choice.needs if each.precision == str(TOP)), None)
    if top_mj is None:
        top_mj = max((each.energy_mj for each in device.choice.needs), default=0.0)
    on_cpu_mj = (each.energy_mj for each in reported(device.info, str(TOP)) if each.provider == CPU)
    top_mj = max(top_mj, min(on_cpu_mj, default=0.0))  # an accelerator does not train
    passes = min(_passes(job, devices), job.epochs * device.info.samples)
    training_mj = passes * PASS_COST * top_mj * network.multiply_adds / job.network.multiply_adds
    return (
        float(training_mj + job.link.down_mj(network.parameters) + job.link.up_mj(network.parameters // 8)) / MJ_PER_J
    )


def _extent(session: Session) -> tuple[int, int]:
    """Count the fleet's pictures and classes."""
    sums, known = collected_sums.usable(session, versions.current(session)), classes.known(session)
    return sum(row.pictures for row in sums), len(known.names) if known else 0


def _why_not_begin(session: Session, context: JobContext, rung: Precision, row: Model) -> str | None:
    """Return None if a new training is due. Otherwise say why not, or return "" if there is nothing to say."""
    score = ladder.total(row.scores.values())
    if score.right == score.pictures and (row.trained or not needs_training(rung)):
        return ""
    if score.held_back < LEAST_HELD_BACK:
        needed = f"about {4 * LEAST_HELD_BACK} pictures, or more days or objects"
        return f"Training of {rung} needs {needed}, to hold back a quarter for checking."
    done = select(Round).where(columns.ROUND_RUNG == str(rung), Round.state == RoundState.ANNOUNCED)
    done = done.where(IS_TUNING, Round.number > backbone.origin(session).version).order_by(Round.number.desc())
    rounds = session.scalars(done.limit(rungs.rounds_of(rung))).all()
    if not rounds:
        return None
    before, (pictures, known) = terms_of(rounds[-1]), _extent(session)
    if abs(pictures - before.trained_pictures) < GROWTH * before.trained_pictures and known == before.trained_classes:
        return ""
    took_s = max(solve.PACE_S, sum((each.closed_at or 0.0) - each.opened_at for each in rounds))
    rest_s = took_s * (1 / context.job.training_share - 1) - abs(context.fleet.clock() - (rounds[0].closed_at or 0.0))
    return f"{rung} is trained again in {span(rest_s)} (training_share)." if rest_s > 0 else None


def _codec_steps(context: JobContext, row: Model, start: GlobalModel) -> tuple[float, ...]:
    """Return the steps to announce, if the recipe needs them. There are none for the first round."""
    if row.released or not Recipe.parse(context.job.recipe).takes_steps:
        return ()
    with context.store.reading() as session:
        before = terms_of(session.get_one(Round, row.version)).start
    return announced(context.models.read(before), start) if before in context.fleet.blobs else ()


def _first_start(context: JobContext, row: Model, rung: Precision) -> GlobalModel:
    """Return the model with which the training of a released version begins."""
    with context.store.reading() as session:
        integers, same = backbone.integers_of(session, row), classes.joined(session)
    classifiers, precision = held_out.decode(context.fleet.blobs.get(row.held_out)), precision_of(rung)
    layers = dict(zip(classifiers.labels_K.tolist(), classifiers.for_training(), strict=True))
    layer_KJ = np.stack([*layers.values()]) * (LOGIT_SCALE * sqrt(len(layers)) / SHARPNESS)
    aliases = {at: [*layers].index(to) for at, to in same.items() if to in layers}  # devices label with either name
    labels_K, layer_KJ = np.array([*layers, *aliases]), np.concatenate([layer_KJ, layer_KJ[[*aliases.values()]]])
    model = backbone.with_classifier(context.models.read(integers), labels_K, layer_KJ, int(labels_K.max()) + 1)
    network, tensors = model.network, model.tensors(precision)
    if not row.trained:
        tensors = trainable(network, precision, tensors)
    shared = {spec.name: tensors[spec.name] for spec in shared_specs(network)}
    profile = {spec.name: tensors[spec.name] for spec in profile_specs(network, precision)}
    return GlobalModel(network.spec, shared, {str(precision): profile})
