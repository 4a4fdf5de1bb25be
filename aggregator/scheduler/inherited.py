"""A job that starts from a file that bitfleet wrote inherits its quantized backbone, its classes and its classifier.

The classifier is stored for good, and is an input of every version on that backbone while the devices have fewer
pictures than it had (`protocol.classifier.start`).
"""

import json
import logging
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

import numpy as np

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.pretrained.own_model import OwnModel
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone, class_thresholds, classes, exports, version_files, versions
from bitfleet.aggregator.models.initial_model import model_of
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.scheduler import decisions
from bitfleet.aggregator.scheduler.ladder import collected_sums, requests
from bitfleet.aggregator.scheduler.tasks import committed, newest_round
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.entries import (
    START_CLASSIFIERS,
    START_RUNG,
    START_TRAINING,
    StartTraining,
    StoredStart,
)
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, Model, QuantizedBackbone, Round, RoundCode, RoundState
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import confidence, held_out, ridge
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.metadata import LearnedFrom
from bitfleet.protocol.classifier.start import StartClassifier

ASSUMED_PICTURES: Final = 30
"""Of each class, for a file that does not say. The manual advises about as many."""
NOTE: Final = "the fleet takes the classes and the classifier of its start file"

log = logging.getLogger("bitfleet.aggregator")


def begin(context: JobContext, *, with_classes: bool) -> None:
    """At startup, give a job what its start file has, besides the weights of version 0."""
    _read_start_file(context, with_classes=with_classes)
    with suppress(BlobError):  # `repair` reports it
        release(context)


def _read_start_file(context: JobContext, *, with_classes: bool) -> None:
    with context.store.reading() as session:
        has_begun = newest_round(session) is not None
        has_classes = classes.known(session) is not None
    start = None if has_begun else OwnModel.at(context.start)
    if start is None:
        return
    takes_classes = with_classes and bool(start.classes)
    if takes_classes and not has_classes:
        classes.name_classes(context, start.classes)
    if not context.job.rungs:  # only rungs keep a file's quantized backbone
        return
    if networks.variant(start.network, classes=context.job.network.classes) != context.job.network:
        if takes_classes:
            log.warning("the classifier of %s is not used, because this job has other features", start.path)
        return
    model = model_of(start.read().weights)
    _store_backbone(context, start, model)
    if takes_classes:
        _store_classifier(context, start, model)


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


def _store_classifier(context: JobContext, start: OwnModel, model: GlobalModel) -> None:
    """Layers that were trained with narrow activations lose accuracy at W8A8, so devices get the file's own rung."""
    learned = LearnedFrom.parse(start.facts)
    counts = learned.pictures if learned else {}
    pictures = {label: max(1, counts.get(name, ASSUMED_PICTURES)) for label, name in enumerate(start.classes)}
    scale = _scale_of(start)
    with_rule = scale | confidence.unknown_entries(start.facts)
    layer_KJ = backbone.classifier_of(model)[np.flatnonzero(list(map(bool, start.names)))]
    rows = encode_rows(layer_KJ / confidence.factor_of(scale), pictures)
    bits = start.precision.activation_bits
    (rung,) = model.profiles
    has_own_rung = bits < 8 and rung in map(str, context.job.lower_rungs)
    with context.store.transaction() as session:
        origin = backbone.origin(session).backbone
        stored = {origin: StoredStart(origin, TOP_RUNG, rows, pictures, with_rule if bits == 8 else scale)}
        if has_own_rung:
            key = backbone.key_of(context.models.read(backbone.quantized(session, origin)[rung]), rung)
            stored[key] = StoredStart(origin, rung, rows, pictures, with_rule)
            START_RUNG.put(session, rung)
        START_CLASSIFIERS.put(session, stored)
        if start.is_fine_tuned and learned:
            START_TRAINING.put(session, StartTraining(origin, (TOP_RUNG, rung), sum(counts.values()), len(pictures)))
    if has_own_rung:
        requests.request_rung(context, rung)


def encode_rows(layer_OJ: Any, labels: Iterable[int]) -> dict[int, str]:
    return {label: b64encode(layer_OJ[label].astype("<f4").tobytes()).decode() for label in labels}


def start_classifiers(session: JobSession) -> dict[str, StartClassifier]:
    """Return the start's classifier for today's class list, by backbone. Empty once the fleet has another network."""
    starts = {}
    for key, stored in (START_CLASSIFIERS.get(session) or {}).items():
        names = collected_sums.class_names(session)
        same = classes.joined(session)
        rows = dict[int, Any]()
        pictures = Counter[int]()
        for old, text in stored.rows.items():
            if (label := same.get(old, old)) in names:
                rows[label] = rows.get(label, 0) + np.frombuffer(b64decode(text), "<f4")
                pictures[label] += stored.pictures[old]
        if len(rows) >= ridge.LEAST_CLASSES and stored.origin == backbone.origin(session).backbone:
            starts[key] = StartClassifier(rows, pictures, stored.facts)
    return starts


def start_for(session: JobSession, base: Model, sums: FeatureSums) -> StartClassifier | None:
    """Return the start's classifier, if a version from these sums needs it.

    None if other backbones have learned pictures that are gone: the model is withdrawn first, then `release` follows.
    """
    starts = start_classifiers(session)
    start = starts.get(base.backbone)
    if start is None or start.is_replaced_by(sums):
        return None
    has_others = any(row.backbone not in starts for row in versions.released(session).values())
    return None if len(sums.labels) < ridge.LEAST_CLASSES and has_others else start


def release(context: JobContext) -> None:
    """If a job has no model, release its start's classifier as it is."""
    with context.store.reading() as session:
        starts = start_classifiers(session)
        last = newest_round(session)
        if not starts or versions.current(session).held_out or (last and last.state not in FINISHED):
            return
        stored = START_CLASSIFIERS.get(session) or {}
        origin = backbone.origin(session)
        weights = backbone.quantized(session, origin.backbone) | {TOP_RUNG: origin.digest}
        names = collected_sums.class_names(session)
        thresholds = class_thresholds.file_facts(session)
    for version, (key, start) in enumerate(starts.items(), (last.number if last else 0) + 1):
        rung = stored[key].rung
        solved = start.alone()
        row = Model(version=version, rung=rung, backbone=key, trained=0, sums=collected_sums.NO_SUMS)
        row.precisions = context.job.top_precisions if row.is_top else [rung]
        row.digest = version_files.write_weights(context, weights[rung], solved, context.job.network.classes)
        row.held_out = context.fleet.blobs.put(held_out.encode(solved.held_out))
        row.confidence = context.fleet.blobs.put(json.dumps({**start.facts, **thresholds}).encode())
        row.inputs = collected_sums.inputs_record(names, start.rows, b"") | lacking_record(start, names, ())
        files = []
        if not row.is_top:
            with context.store.transaction() as session:
                session.merge(QuantizedBackbone(job=context.name, backbone=key, precision=rung, digest=weights[rung]))
            files.append(exports.keep(context, version_files.read_classifier(context, row.digest), version, rung, row))
        with _recorded(context, row) as session:
            exports.register(session, context, version, files)
    with context.store.transaction() as session:
        decisions.offer_rungs(session, context)
    context.has_exports = False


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


def lacking_record(start: StartClassifier, names: Mapping[int, str], labels: Collection[int]) -> dict[str, Any]:
    """Return what `Model.inputs` says of an inherited classifier, if the fleet has pictures of these labels."""
    return {"lacks": [names[label] for label in start.rows if label not in labels and label in names]}
