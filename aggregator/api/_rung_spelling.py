"""Name a job's rungs with their pixels."""

from collections.abc import Callable

from aggregator.api.words import rung_namer
from aggregator.pretrained import credit
from aggregator.settings.job import Job
from aggregator.storage.store import JobSession


def job_rung_namer(job: Job) -> Callable[[str], str]:
    """A job that trains from scratch has only precisions, whose names stay as they are."""
    return rung_namer(job.architecture) if job.solves else str


def rung_namer_at(session: JobSession, job: Job | None, number: int) -> Callable[[str], str]:
    """Return the `rung_namer` of a round or version. The size of a network that the job has left is not known."""
    if job is None or number < credit.last_move(session):
        return str
    return job_rung_namer(job)
