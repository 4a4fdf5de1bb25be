"""A pinned device gets a file of its pin, and keeps it until the owner pins it again, or forgets a device."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from histories.device import Device
from histories.model_files import ModelFile
from histories.violation import Code, Violation

from bitfleet.aggregator.planner.pins import Pin

if TYPE_CHECKING:
    from histories.world import World


class Pins:
    """What the owner has pinned, by the name of a device or a job."""

    def __init__(self, world: "World") -> None:
        self._world = world
        self._pins = dict[str, Pin]()
        self._may_have_ended = set[str]()
        self._held = dict[str, tuple[Pin, bytes]]()

    @property
    def names(self) -> list[str]:
        return sorted(self._pins)

    def set(self, name: str, pin: Pin | None) -> None:
        self._may_have_ended.discard(name)
        self._pins.pop(name, None)
        if pin is not None:
            self._pins[name] = pin
        for device in self._world.members:
            if name in {device.name, device.job}:
                self._held.pop(device.name, None)

    def note_forgetting(self) -> None:
        """The fleet may end more pins than it must. `Judge` checks that no device keeps what is forgotten."""
        self._may_have_ended = set(self._pins)

    def _of(self, device: Device) -> Pin | None:
        """Return the pin that certainly holds a device."""
        name = device.name if device.name in self._pins else device.job
        pin = self._pins.get(name)
        return pin if pin and pin.files and name not in self._may_have_ended else None

    def applies_to(self, device: Device) -> bool:
        may_be_pinned = device.is_pinned and not self._may_have_ended.isdisjoint([device.name, device.job])
        return may_be_pinned or self._of(device) is not None

    def note_frozen(self, device: Device) -> None:
        pin = self._of(device)
        if pin and device.is_pinned and pin.rung_of(device.model.offer.digest.hex()):
            self._held[device.name] = pin, device.model.offer.digest

    def on_install(self, device: Device, file: ModelFile) -> None:
        pin, digest = self._held.get(device.name, (None, b""))
        if pin is not None and pin is self._of(device) and digest != file.offer.digest:
            raise Violation(Code.PIN_BROKEN, f"{device.name} is pinned to {device.model}, and gets {file}")

    def gaps(self, device: Device) -> Iterator[Violation]:
        pin = self._of(device)
        if pin and not (device.is_pinned and pin.rung_of(device.model.offer.digest.hex())):
            yield Violation(Code.NO_PIN, f"{device.name} is pinned to version {pin.version}, but holds {device.model}")
