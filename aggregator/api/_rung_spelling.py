"""Name rungs with their pixels in a job's history."""

from collections.abc import Callable

from aggregator.api.words import rung_namer
from aggregator.pretrained import credit
from aggregator.settings.job import Job
from aggregator.storage.store import JobSession


def rung_namer_at(session: JobSession, job: Job | None, number: int) -> Callable[[str], str]:
    """Return the `rung_namer` of a round or version. The size of a network that the job has left is not known."""
    if job is None or not job.solves or number < credit.last_move(session):
        return str
    return rung_namer(job.architecture)
