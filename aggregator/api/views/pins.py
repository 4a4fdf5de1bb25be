"""Pins: which version a device, a group or a job is held at, and whether that version has arrived."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Final, Literal

from pydantic import BeforeValidator, ConfigDict, Field

from bitfleet.aggregator.api.views import View
from bitfleet.aggregator.api.views.members import Label
from bitfleet.common.number_formats import plural

LATEST: Final = "latest"
"""Typed instead of a version, it lets a device or a group follow the latest one under a pin above it."""
_WHOLE: Final = BeforeValidator(lambda value: int(value) if isinstance(value, float) and value.is_integer() else value)
"""JSON Schema counts 38.0 as an integer."""
Version = Annotated[int, Field(ge=0, lt=1 << 31, strict=True), _WHOLE] | Literal["latest"]
_OWNERS: Final = {"device": "its own pin", "group": "its group's pin", "job": "the job's pin"}


class PinRequest(View):
    """The version that a device must run."""

    model_config = ConfigDict(extra="forbid")

    version: Version | None = Field(default=None, description="null for the file that it runs now")


class JobPinRequest(View):
    """The version that the devices of a job or a group must run, including those that join later."""

    model_config = ConfigDict(extra="forbid")

    version: Version | None = Field(default=None, description="null for the newest; 'latest' needs a group")
    group: Label = Field(default="", description="only this group, in whichever job it is")
    dry_run: bool = Field(default=False, description="return the effect and change nothing")


@dataclass(frozen=True, slots=True, kw_only=True)
class DevicePin:
    """The pin that applies to a device."""

    by: Annotated[str, Field(description="whose pin it is: device, group or job")]
    version: Annotated[int | None, Field(description="of the device's file; null if it follows the latest")]
    is_rollback: bool = False
    has_arrived: Annotated[bool, Field(description="whether the device runs the pinned file")] = False
    is_agent_too_old: Annotated[bool, Field(description="it goes on adapting the classifier")] = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelEffect:
    """The file that a device is to run after a change of pins."""

    runs: Annotated[int | None, Field(description="the version that it runs; null for none")]
    gets: Annotated[int | None, Field(description="null if there is no file for it")]
    rung: str = ""
    accuracy: Annotated[str, Field(description="of the version that it gets, in words; empty if unknown")] = ""
    lacking: Annotated[Sequence[str], Field(description="the job's classes that this version does not know")] = ()
    has_arrived: bool = False


class SharedPin(View):
    """The pin of a job, or of one of its groups."""

    group: str = Field(description="empty for the whole job")
    version: int | None = Field(description="null if the group follows the latest")
    is_rollback: bool = False
    has_ended: bool = Field(default=False, description="a forgotten device taught that version, so nothing is held")


class PinnedVersion(View):
    """The devices that are held at one version and rung."""

    version: int
    rung: str
    devices: int
    arrived: int = Field(description="how many of them run it")


class PinsView(View):
    """What is pinned in a job. The numbers of devices include those with their own pins, and those of leaves."""

    shared: list[SharedPin] = Field(default=[], description="the job's pin first, then those of groups")
    devices: int = Field(default=0, description="how many devices are held at a version")
    arrived: int = Field(default=0, description="how many of them run it")
    offline: int = Field(default=0, description="how many of the others are offline")
    versions: list[PinnedVersion] = Field(default=[], description="the same devices by their file, oldest first")
    is_spreading: bool = Field(default=False, description="a large job is still passing on a change")

    @property
    def of_job(self) -> SharedPin | None:
        return next((pin for pin in self.shared if not (pin.group or pin.has_ended)), None)


def owner(group: str) -> str:
    return f"group {group}" if group else "the job"


def describe_shared(pin: SharedPin) -> str:
    who = f"Group {pin.group}" if pin.group else "The job"
    if pin.has_ended:
        return f"{who} is no longer held at version {pin.version}, which a forgotten device has taught."
    if pin.version is None:
        return f"{who} follows the latest version."
    if pin.is_rollback:
        return f"{who} is rolled back to version {pin.version}, until you unpin it."
    return f"{who} is pinned to version {pin.version}."


def describe_arrival(pins: PinsView) -> str:
    """Say how many pinned devices run their version. Empty if none is pinned."""
    if pins.is_spreading:
        return "The change of a pin is still being passed on to the devices."
    if not pins.devices:
        return ""
    offline = f"; {pins.offline:,} {'is' if pins.offline == 1 else 'are'} offline" if pins.offline else ""
    share = share_of(pins.arrived, pins.devices, "pinned device")
    asked = {pin.version for pin in pins.shared if pin.version is not None and not pin.has_ended}
    if len(asked | {each.version for each in pins.versions}) <= 1:
        return f"The pinned version has arrived on {share}{offline}."
    files = ", ".join(map(_describe_version, pins.versions))
    return f"A pinned version has arrived on {share}{offline}: {files}."


def _describe_version(held: PinnedVersion) -> str:
    return f"version {held.version} ({held.rung}) on {held.arrived:,} of {held.devices:,}"


def pin_sentences(pins: PinsView) -> list[str]:
    return list(filter(None, [*map(describe_shared, pins.shared), describe_arrival(pins)]))


def share_of(count: int, total: int, noun: str = "device") -> str:
    """`2 of 3 devices`."""
    return f"{count:,} of {plural(total, noun)}"


def pin_cell(pin: DevicePin | None) -> str:
    """Return `38 by job`, `38 by group, not arrived` or `latest`."""
    if pin is None:
        return ""
    if pin.version is None:
        return LATEST
    return f"{pin.version} by {'rollback' if pin.is_rollback else pin.by}{'' if pin.has_arrived else ', not arrived'}"


def describe_pin(pin: DevicePin) -> str:
    """Say what holds a device, and whether that has arrived."""
    if pin.version is None:
        return f"It follows the latest version, by {_OWNERS[pin.by]}."
    cause = "a rollback of the job" if pin.is_rollback else _OWNERS[pin.by]
    state = "and runs that file" if pin.has_arrived else "which has not arrived yet"
    caveat = " Its agent is too old to hold a pin, and goes on adapting the classifier." if pin.is_agent_too_old else ""
    return f"It is held at version {pin.version} by {cause}, {state}.{caveat}"
