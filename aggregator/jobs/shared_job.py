"""Settings that one job passes on to another."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import fields, replace
from typing import Any, Final

from bitfleet.aggregator.jobs.defaults import required_by
from bitfleet.aggregator.jobs.job import DEVICES, Job
from bitfleet.aggregator.merge.rules import Merging
from bitfleet.aggregator.planner.bits.rates import FIXED

# --- from a root aggregator to its leaves ---

LEFT_TO_ROOT: Final[Mapping[str, Any]] = {
    "gate_points": 0.0,
    "min_devices": 1,
    "hours": "",
    "unlabelled_pictures": 0,
    "thresholds": (),
}
"""The settings that only the root acts on, with the values that turn them off at a leaf."""


def to_plain(job: Job) -> dict[str, Any]:
    """Convert the settings to JSON types."""
    plain = {item.name: _plain(getattr(job, item.name)) for item in fields(job)}
    return plain | {"method": job.common_method, "thresholds": dict(job.thresholds)}


def from_plain(settings: Mapping[str, Any]) -> Job:
    """Build the job that a leaf runs.

    Raises:
        ValueError, RemoteProtocolError: the settings come from an incompatible version.
    """
    known = {item.name for item in fields(Job)}
    given: dict[str, Any] = {name: value for name, value in settings.items() if name in known}
    return Job(**{**given, **LEFT_TO_ROOT})


def objection(job: Job) -> str:
    """Return an error message if a setting needs all updates in one place, or else an empty string."""
    single = Merging.parse(job.merge).why_single
    for name, good, expected in (
        ("merge", not single, f"mean: {single}"),
        ("rates", job.rates == FIXED, f"{FIXED}: rates follow from the ranges of all updates"),
        ("gate", not (job.gate_points and job.gate == DEVICES), "holdout: the votes of devices stay with their leaf"),
        ("private", job.private is None, "none: the budget counts the votes of one aggregator"),
        ("helpers", not job.helpers, "none: they add up the masks of one aggregator's devices"),
        ("turns", not job.requires_turns, "auto or none: leaves do not ask for flipped copies"),
        ("buffer", not job.buffer, "0: a leaf submits whole rounds"),
    ):
        if not good:
            return f"{name} = {getattr(job, name)!r} does not work with leaf aggregators: expected {expected}"
    return ""


def _plain(value: Any) -> Any:
    return (
        [item if isinstance(item, (int, float)) else str(item) for item in value] if isinstance(value, tuple) else value
    )


# --- from the main job to one that an operator adds, and so gives no settings ---

NEVER_INHERITED: Final = frozenset(
    {"architecture", "classifier", "classes", "groups", "private", "helpers", "gate"}
    | {"rounds", "min_devices", "min_per_precision", "thresholds"}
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
        applies = name in of_the_site or (is_alike and name not in NEVER_INHERITED)
        value = getattr(main, name)
        if applies and value != getattr(job, name):
            with suppress(ValueError):
                job = replace(job, **{name: value})
    return job
