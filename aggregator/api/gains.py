"""What devices gain from the fleet. Screens show only the difference, because a model has one accuracy."""

from collections.abc import Iterator
from typing import Final

from pydantic import BaseModel, Field

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import classes, deployed
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.common.number_formats import plural
from bitfleet.protocol.classifier.accuracy import APPLIES_TO, Claim
from bitfleet.protocol.classifier.gain import Gain, Verdict
from bitfleet.protocol.wire.messages import ClassSource, Stage

_VERDICTS: Final = {
    Verdict.HELPS: "The fleet adds {points} points to what a device reaches alone.",
    Verdict.TOO_FEW: "Too few pictures to tell what the fleet adds. Add more days or objects.",
    Verdict.MAY_HELP: "The gain from the fleet is within the uncertainty.",
    Verdict.NO_HELP: "The fleet does not raise the accuracy.",
    Verdict.ONE_CLASS: "With only one class, a device could not classify anything alone.",
    Verdict.ONLY_DEVICE: "Only one device has labelled pictures, so there is no gain from a fleet yet.",
    Verdict.MASKED: "With masked sums, devices do not report their accuracy. Each writes it to its own log.",
    Verdict.UNKNOWN: "The gain from the fleet is not measured yet.",
}


class AccuracyView(BaseModel):
    """An accuracy on validation pictures."""

    accuracy: float
    range: tuple[float, float] = Field(description="the 90 % confidence interval")
    right: int
    pictures: int


class GainView(BaseModel):
    """What a device or a whole fleet gains, on the same validation pictures. Unknown figures are null."""

    alone: AccuracyView | None = Field(default=None, description="of a classifier from the device's own pictures")
    fleet: AccuracyView | None = Field(default=None, description="of the fleet's classifier, before fine-tuning")
    fine_tuned: AccuracyView | None = None
    classes_alone: int | None = Field(default=None, description="the mean, for several devices")
    classes_with_fleet: int | None = None
    devices: int = Field(default=0, description="how many devices the figures come from")
    proven: bool = Field(default=False, description="whether whole days or objects were used for validation")
    points: int | None = Field(default=None, description="the last figure minus `alone`, in percentage points")
    verdict: Verdict
    summary: str = Field(description="the verdict in words")
    notes: list[str] = Field(default=[], description="how the figures were measured, and why any are missing")


def of_fleet(session: JobSession, context: JobContext) -> GainView | None:
    """None if no device has any figure, or the job trains from scratch."""
    if not context.job.rungs:  # a device that has come from a pretrained job may still report its figures
        return None
    if found := deployed.gain_in_fleet(session, context):
        return _view(found)
    return _masked() if _has_masks(context) else None


def of_device(session: JobSession, context: JobContext, device: Device) -> GainView | None:
    """None if the device has no labelled pictures, or the job trains from scratch."""
    info = device.info_or_blank
    if not (context.job.rungs and info.samples):
        return None
    if info.stages or not _has_masks(context):
        return _view(Gain.of(info.stages, info.held_back))
    known = classes.known(session)
    if known is None or info.class_source != ClassSource.FOLDERS:
        return _masked()
    return _masked(len(info.classes), len(known.classes))


def _has_masks(context: JobContext) -> bool:
    return "masked_solve" in context.job.strategy.kinds


def _masked(alone: int | None = None, with_fleet: int | None = None) -> GainView:
    summary = _VERDICTS[Verdict.MASKED] + _classes(alone, with_fleet, devices=1)
    return GainView(classes_alone=alone, classes_with_fleet=with_fleet, verdict=Verdict.MASKED, summary=summary)


def _view(gain: Gain) -> GainView:
    claims = gain.claims
    shared = claims.get("fine_tuned") or claims.get("fleet")
    points = round(100 * (shared.accuracy - claims["alone"].accuracy)) if shared and "alone" in claims else None
    return GainView(
        points=points,
        alone=_accuracy(claims.get("alone")),
        fleet=_accuracy(claims.get("fleet")),
        fine_tuned=_accuracy(claims.get("fine_tuned")),
        classes_alone=gain.classes_alone,
        classes_with_fleet=gain.classes_with_fleet,
        devices=gain.devices,
        proven=gain.is_proven,
        verdict=gain.verdict,
        summary=_VERDICTS[gain.verdict].format(points=points)
        + _classes(gain.classes_alone, gain.classes_with_fleet, gain.devices),
        notes=list(_notes(gain)),
    )


def _accuracy(claim: Claim | None) -> AccuracyView | None:
    if claim is None:
        return None
    return AccuracyView(accuracy=claim.accuracy, range=claim.range, right=claim.right, pictures=claim.pictures)


def _classes(alone: int | None, with_fleet: int | None, devices: int) -> str:
    if alone is None or with_fleet in {None, alone}:
        return ""
    return f" Classes known: {alone:,} alone{' on average' if devices > 1 else ''}, {with_fleet:,} with the fleet."


def _notes(gain: Gain) -> Iterator[str]:
    claims = gain.claims
    if claims:
        pictures = plural(max(each.pictures for each in claims.values()), "validation picture")
        applies_to = APPLIES_TO.get(gain.held_back, "on similar pictures")
        yield f"Compared {applies_to}, with {pictures} on {plural(gain.devices, 'device')}."
    if gain.unhelped and gain.devices > 1:
        yield f"The fleet does not raise the accuracy of {gain.unhelped:,} of these devices."
    if gain.verdict is Verdict.NO_HELP and gain.classes_alone != gain.classes_with_fleet:
        yield "Alone, a device has fewer classes to confuse, and cannot recognize the others."
    if "fine_tuned" not in claims:
        if Stage.FINE_TUNED in gain.stages:
            yield "Fine-tuning has left no validation pictures here. Add pictures of another day or object."
        return
    if Stage.OWN_CLASSIFIER in gain.stages:
        yield "The figure alone already benefits from the fleet's fine-tuned backbone."
