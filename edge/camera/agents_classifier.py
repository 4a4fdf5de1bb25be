"""The device's own classifier as the agent has learned it, so that the camera answers like `classify` and the file."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from bitfleet.datasets.site_pictures import digest_of_labels
from bitfleet.edge.camera.classifier import Classifier
from bitfleet.edge.camera.library import Library
from bitfleet.edge.camera.model import Model
from bitfleet.edge.inference.runtime import _stamp
from bitfleet.edge.inference.session import PERSONAL_SUFFIX, PersonalClassifier
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.ridge import Float64


def stamp(model: Model) -> tuple[int, int] | None:
    """Return a value that changes whenever the agent has learned again."""
    return _stamp(model.path.with_suffix(PERSONAL_SUFFIX))


def read_current(model: Model, library: Library) -> PersonalClassifier | None:
    """Return None unless the agent has learned from exactly the labels that the library has now."""
    own = PersonalClassifier.read(model.path.with_suffix(PERSONAL_SUFFIX))
    is_current = own and own.labelled == digest_of_labels(Path(each.name) for each in library.labelled())
    return own if is_current else None


def with_weights(
    classifier: Classifier, own: PersonalClassifier, model: Model, outputs: Sequence[str], fleet: HeldOut | None
) -> Classifier:
    """Give a question's classifier the agent's weights, if those cover its classes. `outputs` is that of `Names`."""
    if len(own.labels_K):
        labels_K = own.labels_K
        layer_KJ = _for_real_features(own, model)
    elif fleet is not None and classifier.layer_KJ is not None:  # the device runs the fleet's classifier as it is
        labels_K = fleet.labels_K
        layer_KJ = fleet.whole()
    else:
        return classifier
    is_class_CK = np.array(classifier.classes)[:, None] == np.array([outputs[label] for label in labels_K.tolist()])
    return replace(classifier, layer_KJ=is_class_CK @ layer_KJ) if is_class_CK.any(axis=1).all() else classifier


def _for_real_features(own: PersonalClassifier, model: Model) -> Float64:
    """Undo `protocol.classifier.site.for_stored_features`."""
    layer_KJ = own.layer_KJ.astype(np.float64) / model.factor
    layer_KJ[:, -1] += layer_KJ[:, :-1].sum(axis=1) * model.scale.zero
    layer_KJ[:, :-1] /= model.scale.step
    return layer_KJ
