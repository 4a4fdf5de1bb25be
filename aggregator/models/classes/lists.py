"""Derive a job's class list from the devices' class names, or else a question for the operator."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.classifier.class_names import (
    ask_about_unknown,
    class_list_error,
    is_number,
    listed,
    match,
    nearest,
    positions,
    quoted,
    same_names,
    simplified,
)
from bitfleet.protocol.wire.messages import ClassSource

COMPARED: Final = 100
"""The maximum number of names to search for typos."""


@dataclass(frozen=True, slots=True)
class ClassList:
    """A job's class names. `confirmed` means that a person gave them, so numeric labels are positions in the list."""

    names: tuple[str, ...]
    confirmed: bool

    def question(self, device: Device) -> str:
        """Return the question for the operator about a device's classes, or an empty string."""
        is_numbered = device.info_or_blank.class_source == ClassSource.NUMBERS
        return (is_numbered and self.of_numbers) or ask_about_unknown(own_names(device), self.names)

    @property
    def classes(self) -> dict[int, str]:
        """The display names of the classes, by position."""
        return dict(enumerate(self.names))

    @property
    def of_numbers(self) -> str:
        """The question for the operator about a device with only numeric labels, or an empty string."""
        if self.confirmed or self.names == positions(len(self.names)):
            return ""
        first, second = map(quoted, self.names[:2])
        return f"labels are numbers on this device: is 0 {first}, 1 {second}, and so on?"

    def has_place(self, device: Device) -> bool:
        """Whether any of the device's classes has a known position. An agent that reports no classes is trusted."""
        names = own_names(device)
        return bool(match(names, self.names).index) if names else not self.question(device)


def own_names(device: Device) -> tuple[str, ...]:
    """Return a device's class names. Empty if its labels are numbers or its agent is too old to report them."""
    return tuple(device.info_or_blank.classes)


@dataclass(frozen=True, slots=True, order=True)
class Proposal:
    """The class names used by one or more devices.

    Attributes:
        device: the first of these devices.
        source: a `ClassSource`; empty if the agent reports none.
        devices: their number.
    """

    device: str
    source: str
    names: tuple[str, ...]
    devices: int = 1


@lru_cache(maxsize=8)
def agreed(proposals: tuple[Proposal, ...], classes: int) -> ClassList | str:
    """Return the only list that fits the proposals, or a question for the operator. Empty if there are no names."""
    settings, folders = ([each for each in proposals if each.names and each.source == source] for source in _NAMED)
    if settings:
        return _of_settings(settings, classes)
    if folders:
        return _of_folders(folders, classes)
    is_numbered = any(each.source == ClassSource.NUMBERS for each in proposals)
    return ClassList(positions(classes), confirmed=False) if is_numbered else ""


_NAMED: Final = (ClassSource.SETTINGS, ClassSource.FOLDERS)


def _of_settings(proposals: Sequence[Proposal], classes: int) -> ClassList | str:
    """Lists from the devices' settings are in label order, so they must all be equal."""
    first, *others = proposals
    if wrong := class_list_error(first.names, classes):
        return f"the setting 'classes' of {first.device} cannot be the fleet's list: {wrong}"
    for other in others:
        if list(map(simplified, other.names)) != list(map(simplified, first.names)):
            return (
                f"the setting 'classes' is {listed(first.names)} on {first.device}, and {listed(other.names)} on"
                f" {other.device}: which is correct?"
            )
    return ClassList(first.names, confirmed=True)


def _of_folders(proposals: Sequence[Proposal], classes: int) -> ClassList | str:
    """Use the names shared by most devices that have all classes, or else the union of all names.

    Folders have no inherent order, so the names are sorted. An agent without a list numbers a complete set the same
    way.
    """
    whole = {each: frozenset(map(simplified, each.names)) for each in proposals if len(each.names) == classes}
    counts = Counter[frozenset[str]]()
    for each, complete in whole.items():
        counts[complete] += each.devices
    for usual, count in counts.items():
        if 2 * count > counts.total():
            proposals = [each for each, complete in whole.items() if complete == usual]
    owners = _owners(proposals)
    names = sorted(owners)
    if all(map(is_number, names)) and int(max(names, key=int)) <= classes:
        return _of_numbers({int(name): name for name in names}, owners, classes)
    if len(names) == classes:
        wrong = class_list_error(names, classes)
        return (
            f"the devices' class names cannot be used: {wrong}" if wrong else ClassList(tuple(names), confirmed=False)
        )
    apart = f"the network has {classes} classes, and the devices have {len(names)}: {listed(names)}"
    if len(names) < classes:
        return f"{apart}; what are the others called?"
    for name in sorted(names, key=lambda name: sum(each.devices for each in owners[name]))[:COMPARED]:
        if near := nearest(name, [other for other in names if other != name][:COMPARED]):
            return f"{apart}; is {quoted(name, beside=near)} on {owners[name][0].device} the same as {quoted(near)}?"
    return f"{apart}; which of them should the fleet learn?"


def _of_numbers(names: Mapping[int, str], owners: Mapping[str, Sequence[Proposal]], classes: int) -> ClassList | str:
    """Numbered folders may count from 0 or from 1. Only the lowest or the highest number shows which."""
    if 0 in names and classes in names:
        one = owners[names[0]][0].device
        other = owners[names[classes]][0].device
        return f"folders are numbered from 0 on {one}, and up to {classes} on {other}: which number is which class?"
    if 0 not in names and classes not in names:
        return (
            f"folders are numbered {min(names)} to {max(names)} for {classes} classes: do they count from 0 or from 1?"
        )
    digits = min(map(len, names.values()))
    begin = int(0 not in names)
    whole = [names.get(number, str(number).zfill(digits)) for number in range(begin, begin + classes)]
    return ClassList(tuple(sorted(whole) if begin else whole), confirmed=False)


def _owners(proposals: Sequence[Proposal]) -> dict[str, list[Proposal]]:
    """Map each class to the proposals that contain it, using the spelling of the longest proposal."""
    owners = dict[str, list[Proposal]]()
    for each in sorted(proposals, key=lambda each: (-len(each.names), each.device)):
        there = tuple(owners)
        index = same_names(each.names, there)
        for name in each.names:
            owners.setdefault(there[index[name]] if name in index else name, []).append(each)
    return owners
