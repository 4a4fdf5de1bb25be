"""Rounds that train a rung of a job with a solved classifier, at the rung's own precision and input size.

The classifier stays fixed, which lets devices with different classes train together. It has not seen the labels of the
pictures that training holds back. A training takes several rounds, with a rate that falls along a cosine, and each
makes a version on trial. After the last one, `rungs` has the classifier solved again and the result measured.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import cos, pi, sqrt
from typing import Any, Final

import numpy as np
from sqlalchemy import func, select
from sqlalchemy.orm import Session

from aggregator import classes, devices
from aggregator.context import JobContext
from aggregator.merge.global_model import GlobalModel, profile_specs, shared_specs
from aggregator.merge.solved_classifier import SHARPNESS
from aggregator.models import backbone, base_models
from aggregator.models.trainable import trainable
from aggregator.rounds import planning, training_budget
from aggregator.rounds.planning import Coding, Work
from aggregator.rounds.steps import announced
from aggregator.settings.job import TOP, Job
from aggregator.storage.tables import Device, DeviceSums, Model, Round, Task
from protocol import held_out
from protocol.codec.recipe import Recipe
from protocol.energy import MJ_PER_J
from protocol.method import TUNE, Method
from protocol.precision import Precision
from protocol.rungs import needs_training, network_of, precision_of

ROUNDS: Final = 4
LONGER: Final = 2
"""Weights of fewer than four bits start far from a useful network, so they train for this many times as many rounds."""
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
NEWS: Final = "pictures have changed: the classifier is solved again before layers are trained"
"""The note on a round that made way for new pictures."""
IS_TUNING: Final = func.coalesce(Round.terms["method"].as_string(), "") != ""


def is_tuning(current: Round) -> bool:
    """`IS_TUNING` for a loaded round."""
    return bool(current.terms.get("method"))


def is_possible(context: JobContext) -> bool:
    """Whether the job's settings allow training the backbone."""
    return bool(context.job.training_share) and not context.job.helpers and context.fleet.root is None


def rounds_of(rung: Precision) -> int:
    return ROUNDS * (LONGER if needs_training(rung) else 1)


def method_of(job: Job) -> str:
    """Return the method for all rungs. Steps are learned unless the job has `qat`, and each rung trains on its own."""
    given = Method.parse(job.method)
    return str(Method("qat" if given.base == "qat" else "oqfl", kure=given.kure, stored=True, tune=True))


def why_unable(job: Job, device: Device, rung: Precision) -> str:
    """Say why a device cannot train a rung. Empty if it can."""
    if not (device.birth.get("trains") and devices.knows_rungs(device)):
        return "its agent is too old" if device.birth.get("trains") else "it has no trainer"
    if TUNE not in device.birth["codecs"]:
        return "its agent has no compiled kernels"
    return devices.lacks_memory(device, network_of(rung, job.network), (precision_of(rung),), method_of(job), job.batch)


def trainers(session: Session, context: JobContext, ready: Sequence[Device], rung: Precision) -> list[Device]:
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
    return max(LEAST_PASSES, job.training_passes // (ROUNDS * devices))


def _round_j(job: Job, device: Device, rung: Precision, devices: int) -> float:
    """Estimate a round's energy on a device from that of its inferences, with its first download and its update."""
    network = network_of(rung, job.network)
    top_mj = next(
        (each["energy_mj"] for each in device.decision.get("needs", ()) if each["precision"] == str(TOP)), None
    )
    if top_mj is None:
        top_mj = max((each["energy_mj"] for each in device.decision.get("needs", ())), default=0.0)
    passes = min(_passes(job, devices), job.epochs * device.birth["samples"])
    training_mj = passes * PASS_COST * top_mj * network.multiply_adds / job.network.multiply_adds
    return (
        float(training_mj + job.link.down_mj(network.parameters) + job.link.up_mj(network.parameters // 8)) / MJ_PER_J
    )


@dataclass(frozen=True)
class Lesson:
    """One round of a training: the version that it starts from, its rung, and the model that devices get."""

    row: Model
    rung: Precision
    start: GlobalModel

    @property
    def step(self) -> int:
        """How many rounds of this training are done."""
        return self.row.trained % rounds_of(self.rung)

    def terms(self, context: JobContext) -> dict[str, Any]:
        """Return the round's `terms`, and store its starting point."""
        rate = context.job.learning_rate * (FEW_BITS_RATE if needs_training(self.rung) else RATE)
        return {
            "method": method_of(context.job),
            "learning_rate": rate * (1 + cos(pi * (self.step + 0.5) / rounds_of(self.rung))) / 2,
            "rung": str(self.rung),
            "start": context.models.write(self.start) if self.row.released else self.row.digest,
        }

    def tasks(self, context: JobContext, coding: Coding, invited: Sequence[Device], rate: float) -> list[Task]:
        job, number, network, precision = context.job, coding.number, self.start.network, str(precision_of(self.rung))
        seed, anew = planning.seed_of(job, number, precision), not self._continues(context, number)
        base = base_models.make(context, number, precision, self.start, seed, coding.downlink, anew=anew)
        changes = {
            "architecture": network.spec,
            "table": network.digest,
            "method": method_of(job),
            "epochs": job.epochs,
            "most_steps": max(1, _passes(job, len(invited)) // job.batch),
        }
        steps, is_shared = self._codec_steps(context), len(invited) > 1
        work = {
            row: Work(precision, base, coding.recipe(row), steps, is_shared=is_shared, changes=changes)
            for row in invited
        }
        return planning.special_tasks(context, number, work, classes.names_of(context)[: network.classes], rate)

    def _continues(self, context: JobContext, number: int) -> bool:
        """Whether devices got their last base model for the previous round of this training."""
        with context.store.reading() as session:
            rows = select(Round.number).where(IS_TUNING, Round.number < number).order_by(Round.number.desc())
            return not self.row.released and session.scalar(rows.limit(1)) == self.row.version

    def _codec_steps(self, context: JobContext) -> tuple[float, ...]:
        """Return the steps to announce, if the recipe needs them. There are none for the first round."""
        if self.row.released or not Recipe.parse(context.job.recipe).takes_steps:
            return ()
        with context.store.reading() as session:
            before = session.get_one(Round, self.row.version).terms["start"]
        return announced(context.models.read(before), self.start) if before in context.fleet.blobs else ()


def lesson(context: JobContext, row: Model, rung: Precision) -> Lesson:
    """Prepare the first round of training a released version, or the next round of one on trial."""
    if not row.released:
        return Lesson(row, rung, context.models.read(row.digest))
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
    return Lesson(row, rung, GlobalModel(network.spec, shared, {str(precision): profile}))
