"""The settings that a job takes from the main job if an operator adds it, and so gives it none."""

from contextlib import suppress
from dataclasses import fields, replace
from typing import Final

from bitfleet.aggregator.jobs.defaults import required_by
from bitfleet.aggregator.jobs.job import Job

OWN: Final = frozenset(
    {"architecture", "classifier", "classes", "groups", "private", "helpers", "gate"}
    | {"rounds", "min_devices", "min_per_precision"}
)
"""Never inherited: they describe the main job's purpose, its held-out pictures or its number of devices."""
OF_THE_SITE: Final = frozenset(
    {"hours", "training_share", "fleet_j_per_day", "allocate", "medium", "distance_km"}
    | {"gather_s", "deadline_s", "extension_s", "deadline_factor", "quarantine", "quarantine_rest_s"}
)
"""Always inherited. All other settings suit only the same network, trained in the same way."""


def inherit(job: Job, main: Job) -> Job:
    """Return an added job with the main job's settings, except those that conflict with its own."""
    is_alike = (job.architecture, job.classifier) == (main.architecture, main.classifier)
    of_the_site = OF_THE_SITE - required_by(main.network).keys()
    for name in (each.name for each in fields(Job)):
        applies = name in of_the_site or (is_alike and name not in OWN)
        value = getattr(main, name)
        if applies and value != getattr(job, name):
            with suppress(ValueError):
                job = replace(job, **{name: value})
    return job
