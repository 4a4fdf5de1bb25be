"""Problems with what people have labelled: conflicts between devices, doubtful classes, and missing examples."""

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.facts import FleetFacts
from bitfleet.aggregator.health.problem import NAMED, job_option, subject
from bitfleet.aggregator.models import class_thresholds, classes, versions
from bitfleet.aggregator.models.classes.growing import COMMAND, GrowingList
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.records import Objection
from bitfleet.aggregator.planner.waits import LEAF, some_of
from bitfleet.aggregator.problems import Kind, Problem, Severity
from bitfleet.aggregator.scheduler.ladder import collected_sums, label_check
from bitfleet.aggregator.storage import columns, stored_devices, stored_sums
from bitfleet.aggregator.storage.history import DAY_S
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.common.spelling import spell
from bitfleet.protocol.classifier.class_names import listed, question_of, quoted
from bitfleet.protocol.classifier.conflicts import Cause

# --- labels that are held back, or are learned although they conflict with others ---

MOST_PROBLEMS: Final = 10
"""For each job. Further senders share one problem."""
_FINDINGS: Final[Mapping[Cause, str]] = {
    Cause.SWAPPED: "its folders {classes} seem to be swapped",
    Cause.MISNAMED: "its folder {first} seems to have pictures of {last}",
    Cause.MIXED: "its pictures of {classes} seem to be mixed up",
    Cause.HEAVY_CLASS: "its class {first} outweighs the others, and no other device has it",
    Cause.TEST_PICTURES: "they lower the accuracy on the test pictures of {classes}",
}
_CONTRADICTIONS: Final = frozenset({Cause.SWAPPED, Cause.MISNAMED, Cause.MIXED})
_UNSORTED_REMEDY: Final = "If that folder has unsorted pictures, name it 'unlabelled'. If it is a class, accept it."
_REMEDY: Final = "Check those class folders on {senders}. If the labels of {sender} are right, accept them."


def conflicts(session: JobSession, context: JobContext) -> Iterator[Problem]:
    objections = sorted(label_check.open_objections(session), key=lambda each: (not each.is_held_back, each.sender))
    if not objections:
        return
    names = collected_sums.class_names(session)
    distinct = list(_without_mirrored(objections))
    for objection in distinct[:MOST_PROBLEMS]:
        problem = _conflict(context, objection, [quoted(names.get(label, str(label))) for label in objection.labels])
        yield replace(problem, summary=problem.summary + _describe_lost(session, context, objection, names))
    if more := [each.sender for each in distinct[MOST_PROBLEMS:]]:
        summary = f"The labels of {some_of(more)} conflict with those of other devices too"
        remedy = "Correct or accept the labels of the other devices first, to see the details."
        yield Problem(Kind.LABELS, Severity.WARNING, summary, remedy, devices=_devices(more))


def _describe_lost(session: JobSession, context: JobContext, objection: Objection, names: Mapping[int, str]) -> str:
    by_rung = label_check.lost_labels(session, objection.sender) if objection.is_held_back else {}
    named_already = objection.labels[:1] if objection.cause is Cause.HEAVY_CLASS else ()
    for rung in sorted(by_rung, key=lambda each: each != TOP_RUNG):
        labels = by_rung[rung].difference(named_already)
        if lost := [quoted(name) for label, name in names.items() if label in labels]:
            model = "the model" if rung == TOP_RUNG else context.job.rung_name(rung)
            return f". Meanwhile, {model} does not know {some_of(lost)}"
    return ""


def describe_unchecked(context: JobContext) -> str:
    """Say which mistakes in labels this aggregator cannot find."""
    return context.job.strategy.unchecked_labels(otherwise=context.fleet.peers.unchecked_labels)


def without_explained(facts: FleetFacts, explained: Iterable[Problem]) -> FleetFacts:
    """Leave only the verdicts whose reason is unknown to the general rule."""
    names = {name for problem in explained for name in problem.devices}
    if not names:
        return facts
    devices = (replace(each, contradicts=False) if each.name in names else each for each in facts.devices)
    return replace(facts, devices=tuple(devices))


def _without_mirrored(objections: Sequence[Objection]) -> Iterator[Objection]:
    """Two devices that disagree are one problem."""
    named = set[str]()
    for objection in objections:
        if not _is_disagreement(objection):
            yield objection
        elif objection.opponent not in named:
            named.add(objection.sender)
            yield objection


def _is_disagreement(objection: Objection) -> bool:
    return bool(objection.opponent) and objection.cause in _CONTRADICTIONS


def _conflict(context: JobContext, objection: Objection, classes: Sequence[str]) -> Problem:
    sender = objection.sender
    senders = f"{sender} and {objection.opponent}" if _is_disagreement(objection) else sender
    remedy = _UNSORTED_REMEDY if objection.cause is Cause.HEAVY_CLASS else _REMEDY
    names_both = _is_disagreement(objection) and not objection.is_held_back
    devices = _devices([sender, objection.opponent] if names_both else [sender])
    return Problem(
        Kind.LABELS,
        Severity.WARNING,
        _describe_conflict(objection, classes),
        remedy.format(senders=senders, sender=sender),
        spell("accept --device", sender.removeprefix(LEAF), job_option(context.name)),
        "accept_labels" if devices == (sender,) else "",
        objection.since,
        devices=devices,
    )


def _describe_conflict(objection: Objection, classes: Sequence[str]) -> str:
    sender = objection.sender
    listed = " and ".join(classes) if len(classes) < NAMED else some_of(classes)
    if _is_disagreement(objection):
        outcome = f"the labels of {sender} are held back" if objection.is_held_back else "both are learned from"
        return f"{sender} and {objection.opponent} disagree about {listed}: {outcome}"
    finding = _FINDINGS[objection.cause].format(classes=listed, first=classes[0], last=classes[-1])
    if objection.is_held_back:
        return f"The labels of {sender} are held back: {finding}"
    return f"The labels of {sender} may harm the model: {finding}"


def _devices(senders: Iterable[str]) -> tuple[str, ...]:
    return tuple(sender for sender in senders if not sender.startswith(LEAF))


# --- classes that only one device has labelled ---
# The model can tell such a class from the others by the site's background, lighting or camera. Validation cannot show
# that, because it tests each class at the same site.

LEAST_ELSEWHERE: Final = 3
"""Fewer pictures of a class at other sites hardly change its classifier."""
MOST_DEVICES: Final = 200
"""Larger fleets are not checked, because every page would read the classes of all their devices."""
_AT_LEAVES: Final = ""
"""Stands for all devices of leaf aggregators, which may be at many sites."""

Pictures = Mapping[str, Counter[str]]
"""The number of labelled pictures by class and device."""


def single_site_classes(session: JobSession, context: JobContext) -> Iterator[Problem]:
    """Yield at most one problem."""
    top = versions.current(session)
    if not top.held_out or stored_devices.count_members(session) > MOST_DEVICES:
        return
    pictures = _announced_pictures(session) if context.job.helpers else _learned_pictures(session, top.backbone)
    by_question = defaultdict[str, dict[str, Counter[str]]](dict)
    for name, by_device in pictures.items():
        by_question[question_of(name)][name] = by_device
    found = list(filter(None, map(_single_site_problem, by_question.values())))
    yield from sorted(found, key=lambda each: not each.needs_attention)[:1]


def _learned_pictures(session: JobSession, backbone: str) -> Pictures:
    known = classes.known(session)
    names = known.classes if known else {}
    same = classes.joined(session)
    pictures = defaultdict[str, Counter[str]](Counter)
    for device, labels in stored_sums.learned_labels(session, backbone):
        for label, count in labels.items():
            if name := names.get(same.get(int(label), int(label))):
                pictures[name][device or _AT_LEAVES] += count
    return pictures


def _announced_pictures(session: JobSession) -> Pictures:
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


def _single_site_problem(pictures: Pictures) -> Problem | None:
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


# --- classes that may be a camera's folders ---
# Folders such as `100GEDSC` and `100_EURO` take pictures from all classes. One that is left out is a question of its
# device.


def camera_folders(session: JobSession, context: JobContext) -> Iterator[Problem]:
    """Yield at most one problem."""
    known = classes.known(session)
    if not isinstance(known, GrowingList):
        return
    if learned := [name for name in known.ambiguous if name not in context.job.classes]:
        summary = f"The fleet has a class that looks like a camera's folder: {listed(learned)}"
        remedy = (
            f"If {quoted(learned[0])} is a class, confirm it with this command."
            " If its pictures are unsorted, give --remove instead of --new."
        )
        command = f"{COMMAND} --new {shlex.quote(learned[0])} {job_option(context.name)}".rstrip()
        yield Problem(Kind.CAMERA_FOLDER, Severity.WARNING, summary, remedy, command)


def unused_thresholds(session: JobSession, context: JobContext) -> Iterator[Problem]:
    """A mistyped name would leave its class without a threshold."""
    names = dict(context.job.thresholds)
    found = class_thresholds.present_names(session, names)
    unknown = [name for name in names if name not in found]
    if unknown and versions.current(session).held_out:
        summary = f"The setting 'thresholds' names a class that the fleet does not have: {listed(unknown)}"
        remedy = "Correct or remove the name, and restart the aggregator."
        yield Problem(Kind.UNUSED_THRESHOLD, Severity.WARNING, summary, remedy)


# --- devices that call many of their recent pictures `unknown` ---
# Validation cannot foresee that, because it has only the pictures that were labelled. The devices count their answers.

MOST_UNKNOWN: Final = 0.1
LEAST_PICTURES: Final = 50
"""With fewer, a handful of odd pictures would exceed that share."""


def often_unknown(session: JobSession, context: JobContext) -> Iterator[Problem]:
    """Yield at most one problem, which names the device with the largest share first."""
    rows = session.execute(
        select(Device.id, columns.RECENT_UNKNOWN, columns.RECENT_PICTURES).where(
            devices.belongs(session),
            columns.RECENT_PICTURES >= LEAST_PICTURES,
            columns.RECENT_UNKNOWN > MOST_UNKNOWN * columns.RECENT_PICTURES,
            context.fleet.clock() - DAY_S < columns.RECEIVED_AT,
        )
    )
    shares = {name: min(1.0, unknown / pictures) for name, unknown, pictures in rows}
    if not shares:
        return
    names = sorted(shares, key=lambda name: (-shares[name], name))
    worst = f"{shares[names[0]]:.0%}"
    if len(names) == 1:
        summary = f"{names[0]} calls {worst} of its recent pictures 'unknown'"
    else:
        summary = f"{subject(names)} call up to {worst} of their recent pictures 'unknown'"
    remedy = (
        "Label some of those pictures on the device, so that the model learns that site."
        " If they show none of your classes, add a class such as 'other'."
        " A camera lists them on its page; elsewhere, this command chooses them on the device:"
    )
    yield Problem(Kind.OFTEN_UNKNOWN, Severity.WARNING, summary, remedy, spell("pick FOLDER"), devices=tuple(names))
