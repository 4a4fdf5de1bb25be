"""The settings with which an aggregator starts: those that it is given, and those that its fleet remembers."""

import ast
import logging
import re
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any, Final

from bitfleet.aggregator import config
from bitfleet.aggregator.config import Config, ConfigError
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.jobs import shared_job
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.presets import PRESETS
from bitfleet.aggregator.jobs.stored_jobs import StoredJob, has_needed_approval, stored_jobs
from bitfleet.aggregator.ports import LOOPBACK
from bitfleet.aggregator.storage.tables import MAIN
from bitfleet.common.files.remembered import (
    MEMORY_FILE,
    Given,
    Memory,
    Rules,
    Start,
    Values,
    combine,
    flatten,
    read_memory,
)
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.os_errors import describe

DATA: Final = "data"
"""The key of `serve --data`, which no settings file has."""
_IN_THE_DATABASE: Final = ("network", "architecture", "features", "classifier")

log = logging.getLogger("bitfleet.aggregator")


def _opens_fleet(key: str, value: Any) -> bool:
    if key in {"http_host", "broker_host"}:
        return str(value) not in LOOPBACK
    return (key, value) == ("tls", config.OFF)


def _keys_of_preset(key: str, value: Any) -> Iterable[str]:
    preset = PRESETS.get(str(value)) if key == "job.preset" else None
    return [f"job.{name}" for name in preset.job] if preset else []


RULES: Final = Rules(
    read=config.read_file,
    paths=(DATA, "holdout", "jobs.*.holdout"),
    once=("state_dir", "database", "start", "jobs.*.start", *(f"job*.{key}" for key in _IN_THE_DATABASE)),
    opens=_opens_fleet,
    replaces=_keys_of_preset,
    optional=("notify",),
)


@dataclass(frozen=True)
class FleetStart:
    """Checked settings, and the memory of them. `data` has the pictures for an agent on this machine."""

    config: Config
    data: Path | None
    start: Start

    def remember_first(self) -> None:
        """Store a fleet's first settings early. Later ones wait for `remember`, since a start can fail."""
        if not self._file.exists():
            self._store()

    def remember(self) -> None:
        """Log what has changed, and store the settings."""
        for line in self.start.warnings:
            log.warning("%s", line)
        for line in self.start.describe_changes():
            if not line.startswith("job."):  # the job logs its own, with the values of its defaults
                log.info("settings: %s", line)
        self._store()

    @property
    def _file(self) -> Path:
        return self.config.state_dir / MEMORY_FILE

    def _store(self) -> None:
        try:
            write_atomic(self._file, self.start.memory.to_bytes())
        except OSError as error:
            log.warning("the next start will not have these settings: %s", describe(error))


def prepare(
    file: Path | None,
    environment: Mapping[str, str],
    overrides: Mapping[str, Any],
    *,
    unset: Collection[str] = (),
    defaults: bool = False,
) -> FleetStart:
    """Like `config.load`, with the settings of the last start. Also raises SettingsError."""
    state_dir, given = _find_fleet(file, environment, overrides)
    start = _combine(state_dir, replace(given, unset=unset, defaults=defaults))
    try:
        settings = config.from_table(_to_table(start, state_dir))
    except ConfigError as error:
        raise ConfigError(start.explain(error)) from error
    _require_test_pictures(start)
    data = start.memory.used.get(DATA)
    return FleetStart(settings, Path(data).expanduser() if data else None, start)


def recall_table(file: Path | None, environment: Mapping[str, str], state: Path | None) -> dict[str, Any]:
    """Return the unchecked settings that a start with this file would have."""
    state_dir, given = _find_fleet(file, environment, {"state_dir": state})
    return _to_table(_combine(state_dir, given), state_dir)


def _find_fleet(file: Path | None, environment: Mapping[str, str], overrides: Mapping[str, Any]) -> tuple[Path, Given]:
    from_file = flatten(config.read_file(file)) if file else {}
    options = config.given_options(environment, overrides)
    return config.state_dir_in(from_file | options), Given(file=file, from_file=from_file, options=options)


def _combine(state_dir: Path, given: Given) -> Start:
    last = read_memory(state_dir, given)
    if last is not None or given.file or given.defaults or "root" in given.options:
        return combine(given, last, RULES)
    recovered, warnings = _recover_settings(state_dir, given.options)
    start = combine(given, Memory(from_file=recovered), RULES)
    return replace(start, last=None, warnings=warnings)


def _to_table(start: Start, state_dir: Path) -> dict[str, Any]:
    table = start.table | {"state_dir": state_dir}
    if DATA not in start.memory.from_file:
        table.pop(DATA, None)
    return table


def _require_test_pictures(start: Start) -> None:
    """Without them, versions would be released untested, and devices would change their rungs."""
    for key in start.recalled:
        path = start.memory.used[key]
        if key.endswith("holdout") and not Path(path).expanduser().exists():
            raise ConfigError(
                f"the fleet's test pictures are missing from {path}: mount their disk, name their new place with"
                f" {'--holdout' if key == 'holdout' else key}, or go on without them with --unset {key}"
            )


# --- fleets whose state has no memory of its last start, as up to 031208af ---
# Their database has the settings of each job as text, and shows whether devices have needed approval.

_KEPT_BY_THE_JOB: Final = frozenset({"architecture", "classifier"})
_TEXTS: Final = frozenset(item.name for item in fields(Job) if isinstance(item.default, str))


def _recover_settings(state_dir: Path, options: Values) -> tuple[Values, tuple[str, ...]]:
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
                changed[key] = _parse_setting(key, text)
    return changed


def _as_texts(key: str, *tables: Mapping[str, Any]) -> set[str]:
    return {str(table[key]) for table in tables if key in table}


def _parse_setting(key: str, text: str) -> Any:
    if key == "private":  # Private(epsilon=8.0, …)
        return {name: ast.literal_eval(value) for name, value in re.findall(r"(\w+)=([^,)]+)", text)}
    return text if key in _TEXTS else ast.literal_eval(text)
