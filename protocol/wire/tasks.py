"""The kinds of task. An offer does not name its kind, so both sides derive it from the offer's fields, here."""

from enum import Enum, auto
from typing import Final

from bitfleet.protocol.codec.payload import Content
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.method import Method, trained_network
from bitfleet.protocol.wire.messages import Offer

BACKGROUND: Final = "background"
"""Among `Birth.codecs`: the device supports `Offer.background`."""
REMEMBERS_FOLDS: Final = "remembers-folds"
"""Among `Birth.codecs`: the device knows which of its pictures it has fine-tuned on (BF-240)."""
VALIDATION_ACCURACY: Final = "validation-accuracy"
"""Among `Birth.codecs`: the manifest of a score has the accuracy on the validation pictures alone (BF-155)."""
SHARED: Final = "shared-training"
"""Among `Birth.codecs`: the device supports `Offer.rungs`."""
ENDS_EARLY: Final = "ends-early"
"""Listed by a device that never pauses a fine-tuning task with `may_wait` for lack of energy (BF-233)."""
SAVING_ENERGY: Final = "training is paused until its budget has energy again"
"""Begins the `note` of a device's telemetry during such a pause."""
KEEPS_BUDGET: Final = "keeps-budget"
"""Among `Birth.codecs`: the device keeps its budgets by itself (BF-230)."""
PINS: Final = "pins"
"""Among `Birth.codecs`: the device supports `ModelOffer.is_pinned` (BF-320)."""


class TaskKind(Enum):
    """What a device computes and sends."""

    TRAIN = auto()
    """The change of the weights, or of the classifier alone."""
    CALIBRATE = auto()
    """The moments and steps of an unchanged model."""
    VOTE = auto()
    """One noisy bit for each change."""
    TUNE = auto()
    """The change of the backbone under a solved classifier."""
    SUM = auto()
    """Feature sums."""
    SCORE = auto()
    """The accuracy of held-out classifiers."""


def kind_of(offer: Offer) -> TaskKind:
    """Derive the kind. Raises RemoteProtocolError for an unknown method."""
    if offer.backbone:
        return TaskKind.SCORE if offer.held_out else TaskKind.SUM
    if offer.clip:
        return TaskKind.VOTE
    if Method.parse(offer.method).leaves_classifier:
        return TaskKind.TUNE
    return TaskKind.TRAIN if offer.epochs or offer.features else TaskKind.CALIBRATE


def trains_classifier_alone(offer: Offer) -> bool:
    """Whether the device trains the last layer, on the features of a model that it has installed."""
    return bool(offer.features) and not offer.backbone


def is_background(offer: Offer) -> bool:
    """Whether the task outlasts its round (BF-190). The flag means nothing for other kinds than `TUNE`."""
    return offer.background and is_tuning(offer)


def is_tuning(offer: Offer) -> bool:
    """Whether the kind is `TUNE`. False for an unknown method."""
    try:
        return kind_of(offer) is TaskKind.TUNE
    except RemoteProtocolError:
        return False


def is_private(offer: Offer) -> bool:
    """Whether the update must not reveal the number of pictures, the loss or the accuracy."""
    return bool(offer.clip or offer.helpers)


def base_content_of(offer: Offer) -> Content:
    """Return what the base model holds. Sums and scores start from a model file instead."""
    return Content.HEAD if offer.features else Content.WEIGHTS


def update_architecture(offer: Offer) -> str:
    """Return the network that the update names, which has the weights that train."""
    return trained_network(offer.architecture, offer.method).spec


def content_of(offer: Offer) -> Content:
    """Return what the update holds. Sums and scores have their own formats."""
    if offer.clip:
        return Content.HEAD_VOTES if offer.features else Content.VOTES
    return Content.HEAD if offer.features else Content.DELTA if offer.epochs else Content.PROFILES
