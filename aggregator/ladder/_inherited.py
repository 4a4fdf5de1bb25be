"""A job that starts from a file that bitfleet wrote inherits its quantized backbone, its classes and its classifier.

A file has no feature sums, so its classifier cannot be extended, only solved again. That would erase every class that
the devices have no pictures of. The job therefore keeps the classifier until they have pictures of all its classes.
"""

import json
import logging
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from math import ceil
from typing import Any, Final

import numpy as np

from aggregator import classes
from aggregator.context import JobContext
from aggregator.ladder import requests
from aggregator.ladder.sums import inputs
from aggregator.merge.global_model import GlobalModel
from aggregator.models import backbone, exports, version_files
from aggregator.policy.snapshot import Training
from aggregator.pretrained._own_model import OwnModel
from aggregator.settings.initial_model import model_of
from aggregator.storage.entries import _START_RUNG, _START_TRAINING, _StartTraining
from aggregator.storage.store import JobSession
from aggregator.storage.tables import TOP_RUNG, Model, QuantizedBackbone, Round, RoundCode, RoundState
from aggregator.tasks import committed, newest_round
from export._learned import LearnedFrom
from protocol import networks
from protocol.classifier import _unknown, confidence, held_out, ridge
from protocol.classifier.feature_sums import FOLDS, FeatureSums

NEEDED_PICTURES: Final = 5
"""Of each class, before the classifier is solved again. One from fewer pictures is far less accurate."""
NOTE: Final = "the fleet starts with the classes and the classifier of its start file"

log = logging.getLogger("bitfleet.aggregator")


def begin(context: JobContext, *, with_classes: bool) -> None:
    """At startup, give a job that has had no round yet what its start file has, besides the weights of version 0."""
    with context.store.reading() as session:
        has_begun = newest_round(session) is not None
        has_classes = classes.known(session) is not None
    start = None if has_begun else OwnModel.at(context.start)
    if start is None:
        return
    takes_classes = with_classes and bool(start.classes)
    if takes_classes and not has_classes:
        classes.name_classes(context, start.classes)
    if not context.job.solves:
        return
    if networks.variant(start.network, classes=context.job.network.classes) != context.job.network:
        log.warning("the classifier of %s is not used, because this job has other features", start.path)
        return
    model = model_of(start.read().weights)
    _store_backbone(context, start, model)
    if takes_classes:
        _release_top_rung(context, start, model)
        if start.precision.activation_bits < 8 and set(model.profiles) <= set(map(str, context.job.lower_rungs)):
            _release_own_rung(context, start, model)


def _store_backbone(context: JobContext, start: OwnModel, model: GlobalModel) -> None:
    """Quantizing the weights again would change the features that the classifier expects."""
    if start.precision.is_float:
        return
    (own_rung,) = model.profiles
    with context.store.reading() as session:
        origin = backbone.origin(session)
    digests = {TOP_RUNG: origin.digest}
    if own_rung != TOP_RUNG:
        digests[own_rung] = context.models.write(backbone.without_classes(model, context.job.network.classes))
    with context.store.transaction() as session:
        for rung, digest in digests.items():
            session.merge(QuantizedBackbone(job=context.name, backbone=origin.backbone, precision=rung, digest=digest))


def _release_top_rung(context: JobContext, start: OwnModel, model: GlobalModel) -> None:
    with context.store.reading() as session:
        origin = backbone.origin(session)
    row = Model(version=1, rung=TOP_RUNG, backbone=origin.backbone, precisions=context.job.top_precisions)
    _add_classifier(context, start, model, row, origin.digest)
    with _recorded(context, row) as session:
        if start.is_fine_tuned and (learned := LearnedFrom.parse(start.facts)):
            rungs = TOP_RUNG, *model.profiles
            pictures = sum(learned.pictures.values())
            _START_TRAINING.put(session, _StartTraining(origin.backbone, rungs, pictures, len(start.classes)))


def _release_own_rung(context: JobContext, start: OwnModel, model: GlobalModel) -> None:
    """Layers that were trained with narrow activations lose accuracy at W8A8, so devices get the file's own rung."""
    (rung,) = model.profiles
    with context.store.transaction() as session:
        digest = backbone.quantized(session, backbone.origin(session).backbone)[rung]
        key = backbone.key_of(context.models.read(digest), rung)
        session.merge(QuantizedBackbone(job=context.name, backbone=key, precision=rung, digest=digest))
        _START_RUNG.put(session, rung)
    requests.request_rung(context, rung)
    row = Model(version=2, rung=rung, backbone=key, precisions=[rung], trained=0)
    _add_classifier(context, start, model, row, digest)
    file = exports.keep(context, version_files.read_classifier(context, row.digest), row.version, rung, row)
    with _recorded(context, row) as session:
        exports.register(session, context, row.version, [file])


def _add_classifier(context: JobContext, start: OwnModel, model: GlobalModel, row: Model, weights: str) -> None:
    """Complete a new version from the digest of its backbone's `weights`, and the classifier of the file's `model`."""
    facts = _scale_of(start)
    if backbone.precision_at(row).activation_bits == start.precision.activation_bits:  # others have other features
        facts |= _unknown.entries(start.facts)
    layer_KJ = backbone.classifier_of(model)[np.flatnonzero(list(map(bool, start.names)))]
    solved = _as_solved(dict(enumerate(layer_KJ / confidence.factor_of(facts))))
    needs = {label: _needed(start, name) for label, name in enumerate(start.classes)}
    row.digest = version_files.write_weights(context, weights, solved, context.job.network.classes)
    row.held_out = context.fleet.blobs.put(held_out.encode(solved.held_out))
    row.confidence = context.fleet.blobs.put(json.dumps(facts).encode())
    row.sums = inputs.NO_SUMS
    row.inputs = Kept(solved, needs, ()).record(dict(enumerate(start.classes)))


@contextmanager
def _recorded(context: JobContext, row: Model) -> Iterator[JobSession]:
    """Store a released version, with a round that no device has worked on."""
    made = Round(number=row.version, kind=RoundCode.MAKE, state=RoundState.ANNOUNCED, base_version=0, note=NOTE)
    made.candidate = row.digest
    made.terms = {"rung": row.rung, "held_out": row.held_out}
    made.opened_at = made.closed_at = row.made_at = context.fleet.clock()
    with context.store.transaction() as session:
        session.add_all([made, row])
        session.flush()
        yield session
    committed(context, made)


def _scale_of(start: OwnModel) -> dict[str, str]:
    try:
        scale = float(start.facts[confidence.SCALE])
    except (KeyError, ValueError):
        return {}
    return {confidence.SCALE: str(scale)} if 0 < scale < np.inf else {}


def _needed(start: OwnModel, name: str) -> int:
    """A class that the file has learned from very few pictures needs no more than those."""
    learned = LearnedFrom.parse(start.facts)
    if learned is None or name not in learned.pictures:
        return NEEDED_PICTURES
    return max(1, min(NEEDED_PICTURES, ceil(learned.pictures[name] / 2)))


def _as_solved(rows: Mapping[int, Any]) -> ridge.Solved:
    """The classifier has seen no fold of any device, so it stands for all its held-out classifiers."""
    labels_K = np.array(sorted(rows), np.int64)
    layer_KJ = np.array([rows[label] for label in sorted(rows)], np.float64)
    layers_FKJ = np.stack([layer_KJ * (FOLDS - 1) / FOLDS] * FOLDS).astype(np.float32)
    return ridge.Solved(labels_K, layer_KJ, held_out.HeldOut(labels_K, layers_FKJ))


@dataclass(frozen=True)
class Kept:
    """An inherited classifier, the pictures that it `needs` by label, and the labels that the sums have too few of."""

    solved: ridge.Solved
    needs: Mapping[int, int]
    lacking: tuple[int, ...]

    def record(self, names: Mapping[int, str]) -> dict[str, Any]:
        """Return `Model.inputs`."""
        needs = {str(label): pictures for label, pictures in self.needs.items()}
        return inputs.to_record(names, self.needs, b"") | {"needs": needs, "lacks": [names[at] for at in self.lacking]}


def kept(context: JobContext, base: Model, sums: FeatureSums) -> Kept | None:
    """Return a version's classifier for today's class list, if it is inherited and these sums cannot replace it."""
    if not base.is_inherited:
        return None
    with context.store.reading() as session:
        names = inputs.class_names(session)
        same = classes.joined(session)
    labels = {int(old): same.get(int(old), int(old)) for old in base.inputs["needs"]}
    labels = {old: new for old, new in labels.items() if new in names}
    needs = Counter[int]()
    for old, new in labels.items():
        needs[new] = max(needs[new], base.inputs["needs"][str(old)])
    lacking = tuple(label for label, pictures in needs.items() if sums.of_label(label) < pictures)
    if not lacking or len(needs) < ridge.LEAST_CLASSES:
        return None
    layer_OJ = backbone.classifier_of(version_files.read_classifier(context, base.digest))
    rows = {label: sum(layer_OJ[old] for old, new in labels.items() if new == label) for label in needs}
    return Kept(_as_solved(rows), needs, lacking)


def lacking_classes(top: Model) -> tuple[str, ...]:
    """Name the classes that keep the devices' labels from being learned. Empty until there are labels."""
    return tuple(top.inputs["lacks"]) if top.is_inherited and top.sums != inputs.NO_SUMS else ()


def last_training(session: JobSession, rung: str) -> Training | None:
    """Describe the start file's fine-tuning, so that the job does not repeat it on the same pictures."""
    training = _START_TRAINING.get(session)
    if training is None or rung not in training.rungs or training.backbone != backbone.origin(session).backbone:
        return None
    return Training(training.pictures, training.classes, took_s=0.0, age_s=0.0)
