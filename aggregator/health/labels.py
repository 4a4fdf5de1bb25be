"""Problems with labels: those that are held back, and those that are learned although they conflict with others."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.facts import FleetFacts
from bitfleet.aggregator.health.problem import Kind, Problem, Severity
from bitfleet.aggregator.health.wordings import NAMED
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.versions.objections import Objection
from bitfleet.aggregator.planner.waits import LEAF, some_of
from bitfleet.aggregator.scheduler.ladder.sums import inputs, label_check
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import MAIN
from bitfleet.common.spelling import spell
from bitfleet.protocol.classifier.class_names import quoted
from bitfleet.protocol.classifier.conflicts import Cause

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


def problems(session: JobSession, context: JobContext) -> Iterator[Problem]:
    objections = sorted(label_check.open_objections(session), key=lambda each: (not each.is_held_back, each.sender))
    if not objections:
        return
    names = inputs.class_names(session)
    distinct = list(_without_mirrored(objections))
    for objection in distinct[:MOST_PROBLEMS]:
        problem = _problem(context, objection, [quoted(names.get(label, str(label))) for label in objection.labels])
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


def _problem(context: JobContext, objection: Objection, classes: Sequence[str]) -> Problem:
    sender = objection.sender
    senders = f"{sender} and {objection.opponent}" if _is_disagreement(objection) else sender
    remedy = _UNSORTED_REMEDY if objection.cause is Cause.HEAVY_CLASS else _REMEDY
    names_both = _is_disagreement(objection) and not objection.is_held_back
    devices = _devices([sender, objection.opponent] if names_both else [sender])
    return Problem(
        Kind.LABELS,
        Severity.WARNING,
        _summary(objection, classes),
        remedy.format(senders=senders, sender=sender),
        spell("accept --device", sender.removeprefix(LEAF), "" if context.name == MAIN else f"--job {context.name}"),
        "accept_labels" if devices == (sender,) else "",
        objection.since,
        devices=devices,
    )


def _summary(objection: Objection, classes: Sequence[str]) -> str:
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
