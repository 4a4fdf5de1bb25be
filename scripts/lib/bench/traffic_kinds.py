"""The bytes that a device sends and receives, by kind."""

from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum

from bitfleet.protocol.wire.messages import ModelOffer, Offer
from bitfleet.protocol.wire.tasks import TaskKind, kind_of


class Kind(StrEnum):
    """What bytes are for. `STATUS` is everything else: joining, offers, receipts, telemetry and HTTP requests."""

    MODEL_FILES = "model_files"
    BASES = "bases"
    STEPS = "steps"
    HELD_OUT = "held_out"
    UPDATES = "updates"
    SUMS = "sums"
    SCORES = "scores"
    STATUS = "status"


@dataclass
class Traffic:
    """One device's bytes."""

    sent: Counter[Kind] = field(default_factory=Counter)
    received: Counter[Kind] = field(default_factory=Counter)


def kinds_in(offer: Offer | ModelOffer) -> dict[str, Kind]:
    """Return the kinds of an offer's blobs by their digest in hex, and that of its upload by the task's id."""
    found = {offer.held_out.hex(): Kind.HELD_OUT} if offer.held_out else {}
    if isinstance(offer, ModelOffer):
        return found | {offer.digest.hex(): Kind.MODEL_FILES}
    found[offer.task] = {TaskKind.SUM: Kind.SUMS, TaskKind.SCORE: Kind.SCORES}.get(kind_of(offer), Kind.UPDATES)
    found[offer.base.hex()] = Kind.MODEL_FILES if offer.backbone else Kind.BASES
    for step in offer.steps:
        found[step.digest.hex()] = Kind.STEPS if step.before else Kind.BASES
    for teacher in offer.teachers:
        found[teacher.model.hex()] = Kind.MODEL_FILES
        found[teacher.held_out.hex()] = Kind.HELD_OUT
    return found
