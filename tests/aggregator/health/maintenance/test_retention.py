"""Only files in use and the configured history are kept, despite kills and concurrent readers."""

from dataclasses import replace

import pytest
from support.fleets.fleet import JOB, Fleet, Opener

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.queries.fleet import storage_view
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.storage.blobs import Keep
from bitfleet.aggregator.storage.tables import Export, Model, Round, Task, Update


def learned(open_fleet: Opener, rounds: int, keep: Keep, names: str = "a", **job: object) -> Fleet:
    """A fleet whose devices have one-letter names, which has completed some rounds and started the next."""
    fleet = open_fleet(replace(JOB, rounds=0, **job), keep=keep)
    fleet.connected(*names)
    for _ in range(rounds):
        fleet.complete()
    return fleet


def versions_there(fleet: Fleet) -> list[int]:
    return [model.version for model in fleet.rows(Model) if model.digest in fleet.shared.blobs]


@pytest.mark.smoke
def test_recent_models_are_kept_and_temporary_files_of_rounds_are_removed(open_fleet: Opener) -> None:
    fleet = learned(open_fleet, 1, Keep(rounds=3))
    (runs,) = (row.digest for row in fleet.rows(Export))
    fleet.devices["a"].say_birth(model_digest=bytes.fromhex(runs))
    for _ in range(3):
        fleet.complete()
    assert versions_there(fleet) == [2, 3, 4]
    exported = [row.version for row in fleet.rows(Export) if row.digest in fleet.shared.blobs]
    assert exported == [1, 2, 3, 4], "the first is what the device runs"
    assert [row.round for row in fleet.rows(Update) if row.digest in fleet.shared.blobs] == [4], "the others are merged"
    fleet_commands.abort_round(fleet.context)
    with pytest.raises(CommandRefused, match="version 1 is no longer kept: see keep_rounds"):
        fleet_commands.go_back(fleet.context, 1)
    assert fleet_commands.go_back(fleet.context, 2) == 6


@pytest.mark.scenario
def test_the_version_that_devices_should_run_stays_however_old(open_fleet: Opener) -> None:
    fleet = learned(open_fleet, 5, Keep(rounds=1), export_every=9)
    assert versions_there(fleet) == [1, 4, 5]
    assert all(row.digest in fleet.shared.blobs for row in fleet.rows(Export))


@pytest.mark.scenario
def test_history_is_limited_in_bytes_and_nothing_is_removed_during_a_read(open_fleet: Opener) -> None:
    fleet = learned(open_fleet, 3, Keep(rounds=0))
    assert versions_there(fleet) == [0, 1, 2, 3]
    all_old = storage_view(fleet.shared).old.files
    assert all_old > 2, "nothing is removed by itself"
    grow(fleet, 0)
    fleet.shared.keep = Keep(rounds=0, mb=1)
    old = storage_view(fleet.shared).old
    assert old.files > all_old
    with fleet.shared.blobs.held():
        assert fleet_commands.prune(fleet.shared) == (0, 0)
    assert fleet_commands.prune(fleet.shared) == (old.files, old.bytes)
    assert versions_there(fleet) == [1, 2, 3]
    assert storage_view(fleet.shared).old.files == 0


def grow(fleet: Fleet, version: int) -> None:
    """Make a model's file larger than a megabyte."""
    (model,) = (row for row in fleet.rows(Model) if row.version == version)
    fleet.shared.blobs.path(model.digest).write_bytes(bytes(1_100_000))


@pytest.mark.scenario
def test_no_file_that_a_round_needs_is_removed_in_any_state(open_fleet: Opener) -> None:
    fleet = learned(open_fleet, 1, Keep(rounds=1), optimizer="fedavgm:0.9", max_staleness=2)
    fleet_commands.prune(fleet.shared)
    fleet.devices["a"].deliver_update()
    for state in ("merging", "validating"):
        fleet.until(state)
        fleet_commands.prune(fleet.shared)
        fleet.restart()
    fleet.run()
    assert fleet.version() == 2
    assert [row.note for row in fleet.rows(Round) if row.note] == []


def test_late_updates_and_those_of_a_device_in_quarantine_wait_with_their_files(open_fleet: Opener) -> None:
    fleet = learned(open_fleet, 0, Keep(rounds=1), "ab", quorum=1.0)
    fleet.run()
    fleet.devices["a"].deliver_update()
    fleet_commands.shut_out(fleet.shared, "a", "looked at")
    fleet_commands.prune(fleet.shared)
    fleet_commands.release(fleet.shared, "a")
    fleet.devices["b"].deliver_update()
    fleet.run()
    assert {row.device for row in fleet.rows(Update) if row.merged == 1} == {"a", "b"}


def test_a_job_that_is_temporarily_not_configured_keeps_its_model(open_fleet: Opener) -> None:
    night = replace(JOB, seed=1, groups=("cellar",))
    fleet = open_fleet(replace(JOB, rounds=0), jobs={"night": night}, keep=Keep(rounds=1))
    del fleet.jobs["night"]
    fleet.restart()
    assert fleet_commands.prune(fleet.shared) == (0, 0)
    fleet.jobs["night"] = night
    fleet.restart()
    assert len(fleet.shared.jobs) == 2


def test_every_column_that_names_a_file_is_known_to_retention() -> None:
    """If you add a column of digests, state here how long its files are kept."""
    named = {
        f"{table.name}.{column.name}"
        for table in Task.metadata.tables.values()
        for column in table.columns
        if column.name in {"digest", "base", "state", "candidate", "memory", "before", "held_out"}
    }
    known = {
        "updates.digest",
        "mask_sums.digest",
        "leaf_sums.digest",
        "models.digest",
        "models.held_out",
        "quantized_backbones.digest",
        "device_sums.digest",
        "exports.digest",
        "bundles.digest",
        "steps.digest",
        "steps.state",
        "tasks.base",
    }
    others = {"tokens.digest", "users.digest", "rounds.state", "tasks.state", "steps.before"}
    assert named == known | {"rounds.candidate", "rounds.memory"} | others
