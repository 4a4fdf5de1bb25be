"""The terms that all devices in a masked round must share, so that their sum hides each of them.

D. Pasquini, D. Francati, G. Ateniese, "Eluding Secure Aggregation in Federated Learning via Model Inconsistency", CCS
2022, arXiv 2111.07380: a dishonest server can give one device a different model, or give all others a model that learns
nothing, and then read that device's update from the sum. So each device signs a digest of its base model and its
training and voting parameters, and a helper adds up only devices whose digests are equal.
"""

from hashlib import sha256

import msgpack

from bitfleet.protocol.codec.layout import layout_of_head, layout_of_shared
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.wire.messages import Offer


def terms_of(offer: Offer, base: Tensors) -> bytes:
    """Hash an offer's training parameters and the base tensors that are voted on."""
    parameters = [
        offer.architecture,
        offer.method,
        offer.batch,
        float(offer.learning_rate),
        float(offer.clip),
        float(offer.vote_step),
        list(offer.classes),
        offer.features,
    ]
    digest = sha256(msgpack.packb(parameters))
    layout = (layout_of_head if offer.features else layout_of_shared)(offer.architecture)
    for spec in layout.specs:
        digest.update(base[spec.name].astype("<f4").tobytes())
    return digest.digest()


def terms_of_sums(offer: Offer) -> bytes:
    """Hash the terms of an offer that requests feature sums."""
    return sha256(msgpack.packb([offer.architecture, list(offer.classes), offer.backbone])).digest()
