"""A job without the defaults of new fleets, for benchmarks and tests: every round trains."""

from typing import Any, Final

from bitfleet.aggregator.jobs.defaults import NEW_FLEET
from bitfleet.aggregator.jobs.job import Job

PLAIN_JOB: Final[dict[str, Any]] = {key: getattr(Job, key) for key in NEW_FLEET}
