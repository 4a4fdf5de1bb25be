"""Pins: the files that an operator holds devices at, and which of them each device runs.

A version is a model of one rung, so a pin for many devices has a file for each rung. It never changes once it is made.
A pinned device keeps its rung too: only an operator moves it, by fixing another rung of the pin.
"""

import json
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from functools import lru_cache
from typing import Final

from bitfleet.aggregator.planner.inputs import DeviceState
from bitfleet.protocol.stored import from_stored

JOB: Final = ""
"""The key of a job's own pin among those of its groups. No group has this name."""


class Scope(StrEnum):
    """What a pin was set for. An earlier one wins."""

    DEVICE = "device"
    GROUP = "group"
    JOB = "job"


@dataclass(frozen=True, slots=True)
class PinnedFile:
    """The common file of a version at one rung."""

    version: int
    digest: str


@dataclass(frozen=True, slots=True)
class Pin:
    """What an operator has chosen for a device, a group or a job.

    Attributes:
        version: the one that was asked for. None to follow the latest, whatever a wider pin says.
        files: by rung or precision.
        is_rollback: whether it was made by rolling back.
        is_forgotten: whether it has ended because a device that taught one of its files was forgotten.
    """

    version: int | None
    files: dict[str, PinnedFile] = field(default_factory=dict)
    is_rollback: bool = False
    is_forgotten: bool = False

    def rung_of(self, digest: str) -> str:
        """Return the rung of one of its files. Empty for any other file."""
        return next((rung for rung, file in self.files.items() if file.digest == digest), "")


LATEST: Final = Pin(None)


def encode_pin(pin: Pin) -> str:
    """Equal pins have equal texts, so a query can find the few that many devices have."""
    return json.dumps(asdict(pin), sort_keys=True)


@lru_cache(maxsize=256)
def decode_pin(text: str) -> Pin:
    stored = json.loads(text)
    files = {rung: from_stored(PinnedFile, file) for rung, file in stored["files"].items()}
    return from_stored(Pin, stored, files=files)


@dataclass(frozen=True, slots=True)
class Arrival:
    """The devices that are pinned to one file.

    Attributes:
        arrived: those that run it, and have frozen their own classifier if they can.
        offline: those of the others that are not connected.
        too_old: those whose agent goes on adapting its classifier.
    """

    version: int
    rung: str
    devices: int
    arrived: int
    offline: int
    too_old: int

    def __add__(self, other: "Arrival") -> "Arrival":
        return replace(
            self,
            devices=self.devices + other.devices,
            arrived=self.arrived + other.arrived,
            offline=self.offline + other.offline,
            too_old=self.too_old + other.too_old,
        )


def strongest_pin(own: Pin | None, group: str, shared: Mapping[str, Pin]) -> tuple[Scope, Pin] | None:
    """Return the pin that decides for a device. `shared` has those of its job and of the job's groups."""
    return next(((scope, pin) for scope, pin in _set_for(own, group, shared) if not pin.is_forgotten), None)


def has_lost_pin(own: Pin | None, group: str, shared: Mapping[str, Pin]) -> bool:
    """Whether the pin that would decide for a device has ended."""
    return next((pin.is_forgotten for _, pin in _set_for(own, group, shared)), False)


def _set_for(own: Pin | None, group: str, shared: Mapping[str, Pin]) -> list[tuple[Scope, Pin]]:
    of_group = shared.get(group) if group else None
    pins = {Scope.DEVICE: own, Scope.GROUP: of_group, Scope.JOB: shared.get(JOB)}
    return [(scope, pin) for scope, pin in pins.items() if pin]


@dataclass(frozen=True, slots=True)
class Hold:
    """A pin as it applies to one device.

    `rungs` are those that the device may get: one, or several until it has been given its own. There are none if it
    can run no file of the pin, or if the job has changed so that the planner cannot price the file that it runs.
    A new device `is_untimed` until it has run a model, and its rung is only a guess.
    """

    pin: Pin
    rungs: tuple[str, ...]
    is_untimed: bool = False

    def file_for(self, device: DeviceState, precision: str) -> PinnedFile:
        """Return the file for the planner's choice. Its digest is empty if there is none."""
        assert self.pin.version is not None
        if precision in self.rungs:
            return self.pin.files[precision]
        kept = self.pin.rung_of(device.pinned_digest) or self.pin.rung_of(device.info.model_digest)
        return self.pin.files.get(kept, PinnedFile(self.pin.version, ""))


def hold_of(pin: Pin, device: DeviceState, possible: Collection[str], earlier_rung: str, tried_rung: str) -> Hold:
    """Choose among the `possible` rungs of a pin: those that the job can plan for, and that the device can run.

    `earlier_rung` is the one that the device ran when the pin's versions were the newest; empty if that is not known.
    `tried_rung` is the one at which it has run the pinned version itself, if it is to return there.
    """
    if device.fixed_rung in possible:
        return Hold(pin, (device.fixed_rung,))
    free = Hold(pin, tuple(possible), is_untimed=not device.info.costs)
    if device.choice.is_untimed:
        return free
    if tried_rung in possible:
        return Hold(pin, (tried_rung,))
    if held := pin.rung_of(device.pinned_digest):
        return Hold(pin, (held,) if held in possible else ())
    own = earlier_rung if earlier_rung in possible else device.precision
    return Hold(pin, (own,)) if own in possible and device.info.costs else free
