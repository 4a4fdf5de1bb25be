"""Pins that do not do what their owner expects: they have ended, lack a class, or meet an agent that is too old."""

import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from sqlalchemy import ColumnElement, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.problem import job_option, subject
from bitfleet.aggregator.models import pins
from bitfleet.aggregator.planner.waits import some_of
from bitfleet.aggregator.problems import Kind, Problem, Severity
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.common.spelling import spell
from bitfleet.protocol.classifier.class_names import quoted

_ENDED: Final = "has ended, because a forgotten device taught that version"
_AFTER_END: Final = "Its devices get each new version that is not withheld. Pin one of those, or unpin to accept that."


def problems(session: JobSession, context: JobContext, *, is_leaf: bool) -> Iterator[Problem]:
    """The pins of jobs and groups are the root's, and so are their problems."""
    if not is_leaf:
        yield from _ended_shared(session, context)
    if names := tuple(pins.names_with_forgotten_pin(session)):
        summary = f"The pin of {subject(names)} {_ENDED}"
        command = spell("device unpin", names[0])
        yield Problem(Kind.PIN_ENDED, Severity.WARNING, summary, _AFTER_END, command, "unpin", devices=names)
    held = pins.arrivals_here(session)
    yield from _lacking_classes(session, context, sorted({each.version for each in held}))
    if any(each.too_old for each in held):
        yield from _old_agents(session)


def _ended_shared(session: JobSession, context: JobContext) -> Iterator[Problem]:
    for group, pin in sorted(pins.shared(session).items()):
        if pin.is_forgotten:
            summary = f"The pin of {f'group {group}' if group else 'the job'} to version {pin.version} {_ENDED}"
            command = spell("job unpin", f"--group {shlex.quote(group)}" if group else job_option(context.name))
            yield Problem(Kind.PIN_ENDED, Severity.WARNING, summary, _AFTER_END, command, "unpin_job")


def _lacking_classes(session: JobSession, context: JobContext, numbers: list[int]) -> Iterator[Problem]:
    for number in numbers:
        if lacking := pins.lacking_classes(session, number):
            names = _names(session, Device.pinned_version == number)
            summary = f"Version {number} is pinned on {subject(names)}, and {describe_lack(lacking)}"
            remedy = "Test a newer version, and move the pin to it."
            command = spell("model list", job_option(context.name))
            yield Problem(Kind.PIN_LACKS_CLASS, Severity.WARNING, summary, remedy, command, "pin_job", devices=names)


def describe_lack(classes: Sequence[str]) -> str:
    return f"does not know the class{'es' if len(classes) > 1 else ''} {some_of([quoted(name) for name in classes])}"


def _old_agents(session: JobSession) -> Iterator[Problem]:
    if names := _names(session, Device.pinned_version.is_not(None) & ~Device.knows_pins & (Device.model_digest != "")):
        summary = describe_old_agents(names)
        command = spell("agents devices")
        yield Problem(Kind.PIN_NOT_HELD, Severity.WARNING, summary, "Update the agent.", command, devices=names)


def describe_old_agents(names: Sequence[str]) -> str:
    return f"The agent of {subject(names)} is too old to hold a pin: it keeps the version, but adapts its classifier"


def _names(session: JobSession, condition: ColumnElement[bool]) -> tuple[str, ...]:
    return tuple(session.scalars(select(Device.id).where(devices.belongs(session), condition).order_by(Device.id)))
