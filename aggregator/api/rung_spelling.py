"""Name the rung of an earlier round or version."""

from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.model.rungs import RungNamer


def rung_namer_at(session: JobSession, job: Job | None, number: int) -> RungNamer:
    """The size of a network that the job has left is not known."""
    if job is None or number < credit.last_move(session):
        return str
    return job.rung_name
