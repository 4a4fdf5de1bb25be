"""The accuracy on one device, which may be far from that on the whole fleet's pictures."""

from collections import Counter
from collections.abc import Callable

from bitfleet.aggregator.model_states import ClassTest, DeviceTest
from bitfleet.aggregator.planner.accuracy import Basis, ModelAccuracy
from bitfleet.aggregator.storage.tables import Device, Model
from bitfleet.protocol.classifier.accuracy import APPLIES_TO
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.classifier.gain import Gain
from bitfleet.protocol.wire.testing import FileTest


def own_test(device: Device, name_of: Callable[[int], str] | None = None) -> DeviceTest | None:
    """Return the result of the file that a device runs on its test pictures. Without `name_of`, it has no classes."""
    reported = next(iter(device.info_or_blank.file_test), None)
    if reported is None or reported.right > reported.pictures:
        return None
    return DeviceTest(
        pictures=reported.pictures,
        right=reported.right,
        available=reported.available,
        other_classes=reported.other_classes,
        copies=reported.copies,
        unreadable=reported.unreadable,
        has_one_class=len({each.label for each in reported.answers}) == 1,
        classes=_by_class(reported, name_of) if name_of else [],
    )


def _by_class(reported: FileTest, name_of: Callable[[int], str]) -> list[ClassTest]:
    """Empty unless the confusion matrix adds up to the totals."""
    pictures = Counter[str]()
    predicted = Counter[str]()
    right = Counter[str]()
    for each in reported.answers:
        pictures[name_of(each.label)] += each.pictures
        predicted[name_of(each.answer)] += each.pictures
        right[name_of(each.label)] += each.pictures if each.label == each.answer else 0
    if (pictures.total(), right.total()) != (reported.pictures, reported.right):
        return []
    names = sorted(pictures.keys() | (predicted.keys() - {UNKNOWN}))
    return [
        ClassTest(name=name, pictures=pictures[name], right=right[name], predicted=predicted[name]) for name in names
    ]


def accuracy_on(device: Device, row: Model, of_fleet: ModelAccuracy) -> float | None:
    """Return one figure for a device: its own, or else the fleet's. Without labels or test pictures it has none."""
    if (tested := own_test(device)) and tested.pictures:
        return tested.accuracy
    if not device.info_or_blank.samples:
        return None
    return (validated_on(device, row, of_fleet) or of_fleet).value


def describe_accuracy_on(device: Device, row: Model, of_fleet: ModelAccuracy | None) -> str:
    """Say what is known of the accuracy on a device, and give the fleet's. Empty if neither is measured."""
    tested = own_test(device)
    if tested and (tested.pictures or not device.info_or_blank.samples):
        if of_fleet is None or of_fleet.has_small_classes:
            return tested.text
        return f"{tested.text}; the fleet's is {of_fleet.text}"
    if of_fleet is None:
        return ""
    if device.info_or_blank.test_source and tested is None:
        return f"not tested on this device yet; the fleet's is {of_fleet.text}"
    return _describe_untested(device, row, of_fleet)


def _describe_untested(device: Device, row: Model, of_fleet: ModelAccuracy) -> str:
    if not device.info_or_blank.samples:
        return f"not known on this device, which has no labels; the fleet's is {of_fleet.text}"
    if of_fleet.has_small_classes:
        return of_fleet.text
    own = validated_on(device, row, of_fleet)
    if own is None:
        return f"not measured on this device yet; the fleet's is {of_fleet.text}"
    return own.text if own.text == of_fleet.text else f"{own.text} here; the fleet's is {of_fleet.text}"


def validated_on(device: Device, row: Model, of_fleet: ModelAccuracy) -> ModelAccuracy | None:
    """Return what a device has measured on its labelled pictures with the classifier that it runs, if anything."""
    info = device.info_or_blank
    pictures = sum(each.pictures for each in info.answers)
    if not pictures or info.rated != row.held_out:
        return None
    right = sum(each.pictures for each in info.answers if each.label == each.answer)
    is_grouped = info.held_back in APPLIES_TO and info.groups > 0
    basis = Basis(info.held_back) if is_grouped else Basis.SIMILAR
    own = ModelAccuracy(
        version=row.version,
        value=right / pictures,
        basis=Basis.SEEN if of_fleet.basis is Basis.SEEN else basis,
        pictures=max(pictures, info.samples) if row.trained else pictures,
        measured=pictures,
        groups=info.groups if is_grouped else pictures,
        devices=1,
    )
    if not row.trained:
        return own
    claims = Gain.of(info.stages, info.held_back).claims
    before = claims.get("fleet") or claims.get("alone")
    return own.without_unproven_gain(before.accuracy if before else of_fleet.value)
