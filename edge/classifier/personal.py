"""What earlier releases offered for a device's own classifier. The agent uses `edge.classifier._own_classifier`."""

from typing import Final, NamedTuple

import numpy as np

from edge.classifier._own_classifier import OwnLearner
from edge.classifier.evaluation import score_of
from edge.classifier.feature_cache import Features
from edge.classifier.feature_model import FeatureModel
from edge.inference.session import PersonalClassifier
from protocol.classifier.held_out import HeldOut
from protocol.classifier.ridge import NEARNESS as NEARNESS  # noqa: PLC0414 (its old place)
from protocol.classifier.ridge import SHARPNESS, Dual, Float64

CERTAIN: Final = SHARPNESS
MAX_PICTURES: Final = 1000


class Adapted(NamedTuple):
    """An adapted classifier, and how many of the pictures it and the fleet's classifier get right."""

    classifier: PersonalClassifier
    right: int
    right_before: int
    pictures: int


def adapt(features: Features, model: FeatureModel, held_out: HeldOut) -> Adapted | None:
    """Adapt the fleet's classifier. Returns None if the device has no picture of a class that the classifier knows."""
    if not np.isin(features.labels_N, held_out.labels_K).any():
        return None
    learner = OwnLearner(model, held_out, features)
    before = score_of(features, model.scale, held_out, model.folds)
    after = score_of(features, model.scale, learner.cross_validated(held_out), model.folds)
    return Adapted(learner.classifier(), after.right, before.right, after.pictures)


def nearby(w_KJ: Float64, x_NJ: Float64, y_NK: Float64, roots: int = 0) -> Float64:
    """Return a classifier close to `w_KJ` that fits these pictures better."""
    return Dual(x_NJ, roots, corrects=True).solve(y_NK / CERTAIN, np.arange(len(x_NJ)), w_KJ) if len(x_NJ) else w_KJ
