"""Classes such as `100GEDSC` and `100_EURO`, which may be a camera's folders. Those take pictures from all classes.

A folder of such a name that is left out is a question of its device.
"""

import shlex
from collections.abc import Iterator

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.problem import Kind, Problem, Severity
from bitfleet.aggregator.models import classes
from bitfleet.aggregator.models.classes.growing import COMMAND, GrowingList
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import MAIN
from bitfleet.protocol.classifier.class_names import listed, quoted


def problems(session: JobSession, context: JobContext) -> Iterator[Problem]:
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
        job = "" if context.name == MAIN else f" --job {context.name}"
        command = f"{COMMAND} --new {shlex.quote(learned[0])}{job}"
        yield Problem(Kind.CAMERA_FOLDER, Severity.WARNING, summary, remedy, command)
