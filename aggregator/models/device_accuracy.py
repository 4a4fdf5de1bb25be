"""The accuracy of a model on one device, which may be far from that on the whole fleet's pictures."""

from bitfleet.aggregator.planner.versions.accuracy import Basis, ModelAccuracy
from bitfleet.aggregator.storage.tables import Device, Model
from bitfleet.protocol.classifier.accuracy import APPLIES_TO


def value_on(device: Device, row: Model, of_fleet: ModelAccuracy) -> float | None:
    """Return one figure for a device: its own, or else the fleet's. Without labels it has none."""
    if not device.info_or_blank.samples:
        return None
    return (_own_accuracy(device, row, of_fleet) or of_fleet).value


def describe_on(device: Device, row: Model, of_fleet: ModelAccuracy) -> str:
    """Say what is known of the accuracy on a device, and give the fleet's."""
    if not device.info_or_blank.samples:
        return f"not known on this device, which has no labels; the fleet's is {of_fleet.text}"
    if of_fleet.has_small_classes:
        return of_fleet.text
    own = _own_accuracy(device, row, of_fleet)
    if own is None:
        return f"not measured on this device yet; the fleet's is {of_fleet.text}"
    return own.text if own.text == of_fleet.text else f"{own.text} here; the fleet's is {of_fleet.text}"


def _own_accuracy(device: Device, row: Model, of_fleet: ModelAccuracy) -> ModelAccuracy | None:
    """Return what a device has measured on its own pictures with the classifier that it runs, if anything."""
    info = device.info_or_blank
    pictures = sum(each.pictures for each in info.answers)
    if not pictures or info.rated != row.held_out:
        return None
    right = sum(each.pictures for each in info.answers if each.label == each.answer)
    is_grouped = info.held_back in APPLIES_TO and info.groups > 0
    basis = Basis(info.held_back) if is_grouped else Basis.SIMILAR
    return ModelAccuracy(
        version=row.version,
        value=right / pictures,
        basis=Basis.SEEN if of_fleet.basis is Basis.SEEN else basis,
        pictures=max(pictures, info.samples) if row.trained else pictures,
        measured=pictures,
        groups=info.groups if is_grouped else pictures,
        devices=1,
    )
