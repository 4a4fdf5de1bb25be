"""Classes that only one device has labelled.

The model can tell such a class from the others by the site's background, lighting or camera. Validation cannot show
that, because it tests each class at the same site.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.problem import Kind, Problem, Severity
from bitfleet.aggregator.health.wordings import NAMED
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.models.classes.growing import GrowingList
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.job_state import stored_devices, stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.classifier.class_names import listed, quoted
from bitfleet.protocol.classifier.questions import question_of

LEAST_ELSEWHERE: Final = 3
"""Fewer pictures of a class at other sites hardly change its classifier."""
MOST_DEVICES: Final = 200
"""Larger fleets are not checked, because every page would read the classes of all their devices."""
_AT_LEAVES: Final = ""
"""Stands for all devices of leaf aggregators, which may be at many sites."""

Pictures = Mapping[str, Counter[str]]
"""The number of labelled pictures by class and device."""


def problems(session: JobSession, context: JobContext) -> Iterator[Problem]:
    """Yield at most one problem."""
    top = versions.current(session)
    if not top.held_out or stored_devices.count_members(session) > MOST_DEVICES:
        return
    pictures = _announced(session) if context.job.helpers else _learned(session, top.backbone)
    by_question = defaultdict[str, dict[str, Counter[str]]](dict)
    for name, by_device in pictures.items():
        by_question[question_of(name)][name] = by_device
    found = list(filter(None, map(_problem, by_question.values())))
    yield from sorted(found, key=lambda each: not each.needs_attention)[:1]


def _learned(session: JobSession, backbone: str) -> Pictures:
    known = classes.known(session)
    names = known.classes if known else {}
    same = classes.joined(session)
    pictures = defaultdict[str, Counter[str]](Counter)
    for device, labels in stored_sums.learned_labels(session, backbone):
        for label, count in labels.items():
            if name := names.get(same.get(int(label), int(label))):
                pictures[name][device or _AT_LEAVES] += count
    return pictures


def _announced(session: JobSession) -> Pictures:
    """Masks hide how many pictures a device has of a class, so any class folder counts as enough."""
    known = classes.known(session)
    pictures = defaultdict[str, Counter[str]](Counter)
    if not isinstance(known, GrowingList):
        return pictures
    for device in session.scalars(select(Device).where(devices.belongs(session), columns.HAS_SAMPLES)):
        for place in map(known.place, device.info_or_blank.classes):
            if place is not None and (name := known.titles[known.same[place]]):
                pictures[name][device.id] = LEAST_ELSEWHERE
    return pictures


def _problem(pictures: Pictures) -> Problem | None:
    """Check the classes of one question. It is a warning if a device has no class in common with the others."""
    sites = sorted({device for by_device in pictures.values() for device in by_device})
    own_classes = defaultdict[str, list[str]](list)
    sharing = set[str]()
    for name, by_device in sorted(pictures.items()):
        if site := _only_site(by_device):
            own_classes[site].append(name)
        else:
            sharing.update(by_device)
    if len(sites) < 2 or not own_classes:
        return None
    first, *others = sorted(own_classes, key=lambda site: (site in sharing, site))
    examples = [f"{listed(own_classes[site], NAMED + 1)} on {site}" for site in [first, *others][:NAMED]]
    if len(own_classes) > NAMED:
        examples.append("and others")
    elsewhere = next((site for site in sites if site not in {first, _AT_LEAVES}), "another device")
    remedy = f"Label a few pictures of each on another device, such as {quoted(own_classes[first][0])} on {elsewhere}."
    if first not in sharing:
        remedy += f" If those never occur there, label a class that both see, or give {first} its own job."
    return Problem(
        Kind.SITE_CLASSES,
        Severity.INFO if first in sharing else Severity.WARNING,
        f"Some classes come from one device only, so the model may have learned the site: {'; '.join(examples)}",
        remedy,
    )


def _only_site(by_device: Counter[str]) -> str:
    """Return the device that has nearly all pictures of a class. Empty if there is none."""
    ((device, count),) = by_device.most_common(1)
    elsewhere = by_device.total() - count
    is_alone = elsewhere < LEAST_ELSEWHERE and elsewhere * LEAST_ELSEWHERE < count
    return device if is_alone else ""
