"""A fleet on a fresh disk for every test that asks for one."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fleet import JOB, Fleet, Opener

from aggregator.settings.job import Job
from aggregator.storage.state_dir import DATABASE
from aggregator.storage.store import Store
from export.calibration import synthetic


@pytest.fixture(scope="session")
def empty_database(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A database file with all tables. Copying it is faster than creating them."""
    path = tmp_path_factory.mktemp("empty") / DATABASE
    Store(path).close()
    return path


@pytest.fixture
def open_fleet(tmp_path: Path, empty_database: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Opener]:
    """Opens fleets, each in its own folder, and closes their databases."""
    opened: list[Fleet] = []
    monkeypatch.setattr(synthetic, "ENOUGH", 2)  # fewer calibration pictures, since drawing them is the slowest step

    def open_(job: Job = JOB, **surroundings: Any) -> Fleet:
        folder = tmp_path / f"fleet{len(opened)}"
        folder.mkdir()
        if "database" not in surroundings:
            shutil.copy(empty_database, folder)
        opened.append(Fleet(folder, job, **surroundings))
        return opened[-1]

    yield open_
    for fleet in opened:
        fleet.context.store.close()


@pytest.fixture
def fleet(open_fleet: Opener) -> Fleet:
    """One fleet with the standard job: one round."""
    return open_fleet()
