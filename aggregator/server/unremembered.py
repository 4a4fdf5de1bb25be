"""Reads the settings of a fleet whose state has no memory of its last start, as up to 031208af, from its database.

That has the settings of each job as text, and shows whether devices have needed approval.
"""

import ast
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import fields
from pathlib import Path
from typing import Any, Final

from bitfleet.aggregator import config
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.jobs import shared_job
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.stored_jobs import StoredJob, has_needed_approval, stored_jobs
from bitfleet.aggregator.storage.tables import MAIN
from bitfleet.common.files.remembered import Values

_KEPT_BY_THE_JOB: Final = frozenset({"architecture", "classifier"})
_TEXTS: Final = frozenset(item.name for item in fields(Job) if isinstance(item.default, str))


def recover_settings(state_dir: Path, options: Values) -> tuple[Values, tuple[str, ...]]:
    """Return the settings that differ from the defaults, and warnings about those that cannot be known."""
    database = str(options.get("database", ""))
    try:
        jobs = stored_jobs(state_dir, database)
    except AggregatorError:  # loading the settings reports it
        return {}, ()
    if MAIN not in jobs or "architecture" in jobs[MAIN].defaults:  # a new fleet, or a leaf
        return {}, ()
    values: Values = {"approve": "manual"} if has_needed_approval(state_dir, database) else {}
    warnings = ["this fleet has stored only the settings of its jobs: if it had others, give its --config once"]
    for name, job in jobs.items():
        if name == MAIN or (job.has_devices and not job.groups):
            prefix = "job." if name == MAIN else f"jobs.{name}."
            values |= {prefix + key: value for key, value in _changed_settings(job).items()}
    if jobs[MAIN].last_settings.get("holdout") and "holdout" not in options:
        warnings.append("this fleet had test pictures, but has not stored where: give --holdout once")
    return values, tuple(warnings)


def _changed_settings(job: StoredJob) -> dict[str, Any]:
    try:
        usual = shared_job.to_plain(config.job_like({}, job.last_architecture, job.defaults))
    except (AggregatorError, ValueError):
        return {}
    changed = {}
    for key, text in job.last_settings.items():
        is_default = key not in usual or text in _as_texts(key, usual, job.defaults)
        if not (is_default or key in _KEPT_BY_THE_JOB or (key == "precisions" and job.move)):
            with suppress(ValueError, SyntaxError):
                changed[key] = _parse(key, text)
    return changed


def _as_texts(key: str, *tables: Mapping[str, Any]) -> set[str]:
    return {str(table[key]) for table in tables if key in table}


def _parse(key: str, text: str) -> Any:
    if key == "private":  # Private(epsilon=8.0, …)
        return {name: ast.literal_eval(value) for name, value in re.findall(r"(\w+)=([^,)]+)", text)}
    return text if key in _TEXTS else ast.literal_eval(text)
