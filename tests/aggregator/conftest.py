"""A fleet on a fresh disk for every test that asks for one."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from fleets import postgres
from support.fleets.fleet import JOB, Fleet, Opener
from support.fleets.leaf_tree import Tree
from support.servers.programs import needs

from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import initial_model
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.transport.leaves import client, registry
from bitfleet.export.calibration import synthetic


@pytest.fixture(scope="session")
def empty_database(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A database file with all tables. Copying it is faster than creating them."""
    path = tmp_path_factory.mktemp("empty") / DATABASE
    Store(path).close()
    return path


@pytest.fixture
def open_fleet(tmp_path: Path, empty_database: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Opener]:
    """Opens fleets, each in its own folder, and closes their databases. `state` is a folder to copy and go on from."""
    opened: list[Fleet] = []
    monkeypatch.setattr(synthetic, "ENOUGH", 2)  # fewer calibration pictures, since drawing them is the slowest step

    def open_(job: Job = JOB, state: Path | None = None, **surroundings: Any) -> Fleet:
        folder = tmp_path / f"fleet{len(opened)}"
        folder.mkdir()
        if state:
            shutil.copytree(state, folder, dirs_exist_ok=True)
        elif "database" not in surroundings:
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


@pytest.fixture(scope="module")
def server() -> Iterator[postgres.Server]:
    with postgres.running(needs("initdb")) as running:
        yield running


@pytest.fixture
def tree(server, tmp_path, monkeypatch):
    for side in (client, registry):
        monkeypatch.setattr(side, "POLL_INTERVAL_S", 0.05)
    with ExitStack() as stack:

        def open_(*names: str, **given) -> Tree:
            found = Tree(tmp_path, server.new_database(), *names, **given)
            stack.callback(found.close)
            return found

        yield open_


@pytest.fixture
def small_usual(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let new jobs start from a small network, instead of downloading the usual one."""
    from support.inputs.foreign_networks import write_network  # noqa: PLC0415 (loads PyTorch)

    monkeypatch.setattr(initial_model, "USUAL", write_network(tmp_path_factory.mktemp("usual") / "small"))
