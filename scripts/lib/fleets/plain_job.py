"""A job without the defaults of new fleets, for benchmarks and tests: every round trains."""

from typing import Any, Final

from bitfleet.aggregator.settings.defaults import NEW_FLEET
from bitfleet.aggregator.settings.job import Job

PLAIN_JOB: Final[dict[str, Any]] = {key: getattr(Job, key) for key in NEW_FLEET}
