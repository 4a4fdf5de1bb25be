"""Folders such as `100GEDSC` and `100_EURO`, which may be a camera's or a class.

As a class, a camera's folder takes pictures from all others. That is worse than a class that waits to be confirmed.
"""

import shlex
from collections.abc import Iterator, Sequence

from aggregator import classes
from aggregator.classes.growing import COMMAND, GrowingList
from aggregator.context import JobContext
from aggregator.health._site_classes import MOST_DEVICES
from aggregator.health.problem import Kind, Problem, Severity
from aggregator.storage.job_state import stored_devices
from aggregator.storage.store import JobSession
from aggregator.storage.tables import MAIN
from protocol.classifier._unsorted import is_ambiguous
from protocol.classifier.class_names import listed, quoted


def problems(session: JobSession, context: JobContext) -> Iterator[Problem]:
    """Yield at most one problem. A leaf aggregator leaves this to its root, which manages the classes."""
    if not classes.can_grow(context.job) or context.fleet.root is not None:
        return
    known = classes.known(session)
    if not isinstance(known, GrowingList):
        return
    if learned := [name for name in known.ambiguous if name not in context.job.classes]:
        summary = f"The fleet has a class that looks like a camera's folder: {listed(learned)}"
        yield _problem(context, Severity.WARNING, summary, learned, "remove the class with --remove")
    elif left_out := _left_out(session, context):
        summary = f"A folder that looks like a camera's is taken as unlabelled: {listed(left_out)}"
        yield _problem(context, Severity.INFO, summary, left_out, "move it into a folder named 'unlabelled'")


def _left_out(session: JobSession, context: JobContext) -> list[str]:
    if stored_devices.count_members(session) > MOST_DEVICES:
        return []
    return [doubt.name for _, doubt in classes.doubts(session, context) if is_ambiguous(doubt.name) and not doubt.near]


def _problem(context: JobContext, severity: Severity, summary: str, names: Sequence[str], otherwise: str) -> Problem:
    remedy = f"If {quoted(names[0])} is a class, confirm it with --new. If its pictures are unsorted, {otherwise}."
    command = f"{COMMAND} --new {shlex.quote(names[0])}"
    if context.name != MAIN:
        command += f" --job {context.name}"
    return Problem(Kind.CAMERA_FOLDER, severity, summary, remedy, command)
