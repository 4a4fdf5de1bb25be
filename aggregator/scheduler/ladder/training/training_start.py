"""The model with which a training begins: a version's backbone, under classifiers that stay fixed.

Rungs that share a training each have their own classifier, since their features differ too much for a common one.
The last layer then has the outputs of one rung after another.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import sqrt
from typing import Final

import numpy as np

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.merge.global_model import GlobalModel, profile_specs, shared_specs
from bitfleet.aggregator.models import backbone, classes, versions
from bitfleet.aggregator.models.trainable import trainable
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.storage.tables import Model
from bitfleet.protocol.classifier import held_out
from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.classifier.ridge import SHARPNESS
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.initial import derive_profile
from bitfleet.protocol.model.precision import Float32, Precision
from bitfleet.protocol.model.rungs import Resized, parse_rung, precision_of
from bitfleet.protocol.wire.messages import MAX_CLASSES

LOGIT_SCALE: Final = 3.0
"""Times √classes, this scale of the classifier's scores gives probabilities that match its accuracy."""


def sharing(context: JobContext, top: Model) -> dict[str, Model]:
    """Return the rungs that train together with the top rung, each with the version whose classifier it uses.

    A rung that differs from the top only in its weights' bits needs no version of its own.
    """
    with context.store.reading() as session:
        released = versions.released(session)
        wanted = ladder.in_demand(session, context)
    labels = _labels(context, top)
    found = dict[str, Model]()
    for precision in context.job.sharing_rungs[: MAX_CLASSES // _outputs(context, top)]:
        rung = str(precision)
        own = released.get(rung)
        if rung in wanted and own is not None and own.held_out and _labels(context, own) == labels:
            found[rung] = own
        elif not isinstance(precision, Resized) and precision.activation_bits == TOP.activation_bits:
            found[rung] = top
    return found


def of(context: JobContext, row: Model, rungs: Mapping[str, Model], *, centres: bool = False) -> GlobalModel:
    """Return the model with which the training of a released version begins. `rungs` is empty, or from `sharing`."""
    rungs = rungs or {row.rung: row}
    with context.store.reading() as session:
        integers = backbone.integers_of(session, row)
    outputs = _outputs(context, row)
    heads = [_classifier(context, each) for each in rungs.values()]
    labels_K = np.concatenate([at * outputs + labels_K for at, (labels_K, _) in enumerate(heads)])
    layer_KJ = np.concatenate([layer_KJ for _, layer_KJ in heads])
    model = backbone.with_classifier(context.models.read(integers), labels_K, layer_KJ, len(heads) * outputs)
    if not row.trained or (centres and len(rungs) == 1):  # rungs that share weights need their places within levels
        model = _trainable(model, backbone.precision_at(row), centres=centres)
    trained = {str(precision_of(parse_rung(each))) for each in rungs}  # other profiles would not follow the weights
    model = replace(model, profiles={name: each for name, each in model.profiles.items() if name in trained})
    for each, own in rungs.items():
        model = with_precision(context, model, precision_of(parse_rung(each)), own)
    return model


def with_precision(context: JobContext, model: GlobalModel, precision: Precision, like: Model) -> GlobalModel:
    """Give the top rung's model a profile for another precision, with the activation steps of the version `like`."""
    if str(precision) in model.profiles:
        return model
    with context.store.reading() as session:
        digest = backbone.integers_of(session, like)
    own = context.models.read(digest).profiles[str(backbone.precision_at(like))]
    steps = {name: values for name, values in own.items() if name.endswith(f".{Role.ACTIVATION_LOG_STEP}")}
    profile = derive_profile(model.network, precision, model.shared, model.profiles[str(TOP)] | steps)
    return replace(model, profiles={**model.profiles, str(precision): profile})


def _trainable(model: GlobalModel, precision: Precision, *, centres: bool) -> GlobalModel:
    network = model.network
    tensors = trainable(network, precision, model.tensors(precision), centres=centres)
    shared = {spec.name: tensors[spec.name] for spec in shared_specs(network)}
    profile = {spec.name: tensors[spec.name] for spec in profile_specs(network, precision)}
    return GlobalModel(network.spec, shared, {str(precision): profile})


def _classifier(context: JobContext, row: Model) -> tuple[Int64, Float32]:
    """Return the labels and weights of a version's classifier without the pictures that training holds back."""
    with context.store.reading() as session:
        same = classes.joined(session)
    classifiers = held_out.decode(context.fleet.blobs.get(row.held_out))
    labels = classifiers.labels_K.tolist()
    layer_KJ = classifiers.for_training() * (LOGIT_SCALE * sqrt(len(labels)) / SHARPNESS)
    aliases = {at: labels.index(to) for at, to in same.items() if to in labels}  # devices label with either name
    return np.array([*labels, *aliases]), np.concatenate([layer_KJ, layer_KJ[[*aliases.values()]]])


def _labels(context: JobContext, row: Model) -> Sequence[int]:
    return list(_classifier(context, row)[0].tolist())


def _outputs(context: JobContext, row: Model) -> int:
    return max(_labels(context, row)) + 1
