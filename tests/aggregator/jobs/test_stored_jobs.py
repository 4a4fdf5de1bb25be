"""A fleet that has started keeps its stored job, even if a later start has other settings."""

import sqlite3
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support.fleets.fleet import Fleet
from support.inputs.strategies import SHALLOW

from bitfleet.aggregator.config import Config, ConfigError, load
from bitfleet.aggregator.jobs import defaults
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained.layout import layout_spec
from bitfleet.aggregator.jobs.pretrained.network import DEFAULT_ARCHITECTURE
from bitfleet.aggregator.jobs.stored_jobs import stored_jobs
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.tables import MAIN

NEW = {"learning_rate_decay": 0.9, "recipe": "eden:1", "max_staleness": 2}
Start = Callable[..., Config]


@pytest.fixture
def start(tmp_path: Path) -> Start:
    """Load the settings as `serve` does when it starts in a folder."""

    def settings(text: str = "", **job: Any) -> Config:
        file = tmp_path / "settings.toml"
        file.write_text(text)
        return load(file, environment={}, overrides={"state_dir": tmp_path, "job": job})

    return settings


def new_defaults(monkeypatch: pytest.MonkeyPatch, values: Mapping[str, Any]) -> None:
    monkeypatch.setattr(defaults, "NEW_FLEET", values)


def begun(folder: Path) -> None:
    Fleet(folder).context.store.close()


@pytest.mark.parametrize("job", [{}, {"recipe": "sign"}, {"rounds": 3}, {"merge": "median"}, {"downlink": "half"}])
def test_a_started_fleet_needs_no_architecture_whatever_else_is_given(
    tmp_path: Path, start: Start, job: dict[str, Any]
) -> None:
    assert start(**job).job.architecture == layout_spec(DEFAULT_ARCHITECTURE)
    begun(tmp_path)
    assert start(**job).job == Job(SHALLOW.spec, **{**defaults.NEW_FLEET, **job})


def test_secondary_jobs_continue_too(tmp_path: Path, start: Start) -> None:
    night = '[jobs.night]\ngroups = ["cellar"]\n'
    begun(tmp_path)
    assert start(night).jobs["night"].job.architecture == layout_spec(DEFAULT_ARCHITECTURE)
    with closing(sqlite3.connect(tmp_path / DATABASE)) as database, database:
        copied = "digest, made_at, precisions, backbone, held_out, released, rated_accuracy, rated_pictures"
        copied += ", rung, on_trial, trained, scores, pictures, confidence"
        copied += ", sums, coverage, missing, trained_in, is_approved, inputs, accuracies"
        database.execute(f"INSERT INTO models (job, version, {copied}) SELECT 'night', 7, {copied} FROM models")
    assert start(night).jobs["night"].job.architecture == SHALLOW.spec
    assert stored_jobs(tmp_path)["night"].version == 7


def test_the_start_file_may_be_removed_once_the_fleet_has_begun(tmp_path: Path) -> None:
    begun(tmp_path)
    config = load(environment={}, overrides={"state_dir": tmp_path, "start": tmp_path / "gone.bf"})
    assert config.job.architecture == SHALLOW.spec


def test_a_new_fleet_keeps_the_defaults_that_it_began_with(
    tmp_path: Path, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    new_defaults(monkeypatch, NEW)
    first = start(architecture=SHALLOW.spec).job
    assert first == Job(SHALLOW.spec, **NEW)
    begun(tmp_path)
    new_defaults(monkeypatch, {"learning_rate_decay": 0.5, "epochs": 7})  # as a later release may have them
    assert start().job == first
    assert start(recipe="sign").job == Job(SHALLOW.spec, **NEW | {"recipe": "sign"})


def test_a_fleet_from_before_the_new_defaults_continues_without_them(
    tmp_path: Path, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet = Fleet(tmp_path)
    with fleet.context.store.transaction() as session:
        entries.DEFAULTS.delete(session, MAIN)
    fleet.context.store.close()
    new_defaults(monkeypatch, NEW)
    assert start().job == start(architecture=SHALLOW.spec).job == Job(SHALLOW.spec)


def test_a_preset_overrides_the_defaults(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    new_defaults(monkeypatch, NEW)
    job = start(architecture=SHALLOW.spec, preset="fedzip").job
    assert (job.recipe, job.learning_rate_decay) == ("fedzip:z=0.2,k=3", 0.9)


def test_defaults_yield_to_conflicting_settings(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    new_defaults(monkeypatch, NEW)
    assert start(architecture=SHALLOW.spec, merge="median").job == Job(
        SHALLOW.spec, learning_rate_decay=0.9, recipe="eden:1", merge="median"
    )
    assert start(architecture=SHALLOW.spec, vote=True, recipe="sign").job.max_staleness == 0
    with pytest.raises(ConfigError, match=r"job rounds = -1: expected 0"):
        start(architecture=SHALLOW.spec, rounds=-1)


def test_loading_the_settings_creates_nothing(tmp_path: Path) -> None:
    folder = tmp_path / "none"
    assert stored_jobs(folder) == {}
    assert not folder.exists()


def test_an_older_fleet_gets_no_gate_and_its_own_gate_still_turns_calibration_off(
    tmp_path: Path, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert start(architecture=SHALLOW.spec, gate_points=5).job.calibrate_every == 4
    with monkeypatch.context() as older:
        new_defaults(older, {"calibrate_every": 4})
        begun(tmp_path)
    assert (start().job.gate_points, start().job.calibrate_every) == (0, 4)
    assert start(gate_points=5).job.calibrate_every == 0
    assert start(gate_points=5, calibrate_every=4).job.calibrate_every == 4
