"""Devices that call many of their recent pictures `unknown`.

Validation cannot foresee that, because it has only the pictures that were labelled. The devices count their answers.
"""

from collections.abc import Iterator
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.problem import Kind, Problem, Severity
from bitfleet.aggregator.health.wordings import subject
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.history import DAY_S
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.common.spelling import spell

MOST_UNKNOWN: Final = 0.1
LEAST_PICTURES: Final = 50
"""With fewer, a handful of odd pictures would exceed that share."""


def problems(session: JobSession, context: JobContext) -> Iterator[Problem]:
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
