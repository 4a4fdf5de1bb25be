"""Backing up a fleet to one file and restoring it. A damaged backup is rejected and leaves nothing behind."""

import os
import subprocess
import tarfile
import time
from dataclasses import replace
from pathlib import Path

import pytest
from support.fleets.fleet import JOB, Fleet, Opener

from bitfleet.aggregator.models import test_pictures
from bitfleet.aggregator.storage import state_dir
from bitfleet.aggregator.storage.backup import BackupError, back_up
from bitfleet.aggregator.storage.restoring import restore
from bitfleet.aggregator.storage.tables import BOOT, KeyValue
from bitfleet.common.files.remembered import MEMORY_FILE, Memory
from bitfleet.datasets.stored_folds import TRAINED_FOLDS_FILE
from bitfleet.edge.storage.files import CAMERA_PICTURES, WORK_FOLDER


def nobody(*_: int) -> None:
    """A progress callback that does nothing."""


@pytest.fixture
def trained(open_fleet: Opener) -> Fleet:
    """A fleet that has committed a round and collects the next."""
    fleet = open_fleet(replace(JOB, rounds=3))
    state_dir.server_key(fleet.folder)
    fleet.connected("a")
    fleet.complete()
    return fleet


@pytest.fixture
def archive(trained: Fleet, tmp_path: Path) -> Path:
    target = tmp_path / "fleet.tar.gz"
    back_up(trained.folder, target, nobody)
    return target


@pytest.mark.scenario
def test_a_fleet_continues_from_its_backup(trained: Fleet, archive: Path, tmp_path: Path) -> None:
    before = trained.model().to_bytes()
    trained.complete()
    assert trained.version() == 2
    restored = tmp_path / "restored"
    assert restore(archive, restored, nobody) > 3
    assert state_dir.server_key(restored).public.raw == state_dir.server_key(trained.folder).public.raw
    assert (restored / "server-key").stat().st_mode & 0o777 == 0o600
    trained.context.store.close()
    trained.folder = restored
    trained._open()
    assert (trained.version(), trained.model().to_bytes()) == (1, before)
    for device in trained.devices.values():
        device.connect()
    trained.complete()
    assert trained.version() == 2


def test_devices_accept_a_restored_aggregator(archive: Path, trained: Fleet, tmp_path: Path) -> None:
    """Its stamps must be newer than all that it signed after the backup was made."""
    restore(archive, tmp_path / "restored", nobody)
    trained.context.store.close()
    trained.folder = tmp_path / "restored"
    trained._open()
    with trained.context.store.reading() as session:
        assert abs(int(session.get_one(KeyValue, BOOT).value) - time.time()) < 60


def test_a_backup_is_private_and_replaces_the_previous_one(archive: Path, trained: Fleet) -> None:
    first = archive.read_bytes()
    trained.complete()
    back_up(trained.folder, archive, nobody)
    assert archive.read_bytes() != first
    assert archive.stat().st_mode & 0o777 == 0o600
    assert [path.name for path in archive.parent.iterdir() if path.name.startswith(".")] == []


@pytest.mark.processes
@pytest.mark.parametrize("spoil", ["cut", "changed", "foreign", "less"])
def test_an_incomplete_backup_is_rejected_and_leaves_nothing(archive: Path, tmp_path: Path, spoil: str) -> None:
    plain = tmp_path / "plain.tar"
    (tmp_path / "out").mkdir()
    subprocess.run(["tar", "-xf", archive, "-C", tmp_path / "out"], check=True)
    blob = next(path for path in (tmp_path / "out" / "blobs").rglob("*") if path.is_file())
    if spoil == "changed":
        blob.write_bytes(blob.read_bytes() + b"!")
    if spoil == "less":
        blob.unlink()
    with tarfile.open(plain, "w") as target:
        for path in sorted((tmp_path / "out").rglob("*"), key=lambda path: path.name == "backup.json"):
            if path.is_file() and not (spoil == "foreign" and path.name == "backup.json"):
                target.add(path, str(path.relative_to(tmp_path / "out")))
    if spoil == "cut":
        plain.write_bytes(plain.read_bytes()[: plain.stat().st_size // 2])
    with pytest.raises(
        BackupError, match=r"plain\.tar: (incomplete or invalid archive|.* is missing or damaged|no readable)"
    ):
        restore(plain, tmp_path / "restored", nobody)
    assert not (tmp_path / "restored").exists()
    assert not (tmp_path / ".restored.restoring").exists()


def test_a_backup_removes_the_folder_of_a_killed_one_but_not_of_a_running_one(archive, trained):
    killed = archive.with_name(".bitfleet-backup-killed")
    running = archive.with_name(".bitfleet-backup-running")
    killed.mkdir()
    running.mkdir()
    os.utime(killed, (0, 0))
    back_up(trained.folder, archive, nobody)
    assert list(archive.parent.glob(".bitfleet-backup-*")) == [running]


def test_nothing_is_restored_over_a_fleet(archive: Path, trained: Fleet) -> None:
    with pytest.raises(BackupError, match="is not empty"):
        restore(archive, trained.folder, nobody)


def test_a_folder_without_a_fleet_is_reported(tmp_path: Path) -> None:
    with pytest.raises(BackupError, match=f"{tmp_path} holds no bitfleet.db"):
        back_up(tmp_path, tmp_path / "x.tar", nobody)
    assert not (tmp_path / "x.tar").exists()


def contents(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.glob("blobs/??/*")}


@pytest.mark.parametrize("pattern", ["blobs", "blobs/??", "blobs/??/*", "server-key"])
def test_a_backup_holds_the_files_behind_links(trained: Fleet, tmp_path: Path, pattern: str) -> None:
    blobs = contents(trained.folder)
    key = (trained.folder / "server-key").read_bytes()
    disk = tmp_path / "disk"
    disk.mkdir()
    for path in list(trained.folder.glob(pattern)):
        path.symlink_to(path.rename(disk / path.name))
    (trained.folder / "blobs" / "loop").symlink_to(trained.folder)
    back_up(trained.folder, tmp_path / "fleet.tar", nobody)
    restore(tmp_path / "fleet.tar", tmp_path / "restored", nobody)
    disk.rename(tmp_path / "unmounted")
    assert contents(tmp_path / "restored") == blobs != {}
    assert (tmp_path / "restored" / "server-key").read_bytes() == key
    with pytest.raises(BackupError, match="is its disk mounted"):
        back_up(trained.folder, tmp_path / "fleet.tar", nobody)


def test_a_backup_does_not_hold_the_one_before_it(trained: Fleet) -> None:
    target = trained.folder / "fleet.tar"
    assert back_up(trained.folder, target, nobody) == back_up(trained.folder, target, nobody)


def test_a_backup_is_restored_through_a_link(archive: Path, trained: Fleet, tmp_path: Path) -> None:
    link = tmp_path / "link"
    link.symlink_to(tmp_path / "disk")
    with pytest.raises(BackupError, match="is its disk mounted"):
        restore(archive, link, nobody)
    (tmp_path / "disk").mkdir()
    restore(archive, link, nobody)
    assert link.is_symlink()
    assert contents(tmp_path / "disk") == contents(trained.folder)


def test_a_backup_keeps_a_file_that_is_not_of_its_fleet(archive: Path, trained: Fleet) -> None:
    earlier = [archive.read_bytes(), b"somebody's notes"]
    (trained.folder / "server-key").write_bytes(bytes(32))
    kept = []
    back_up(trained.folder, archive, nobody, on_kept=kept.append)
    back_up(trained.folder, archive, nobody, on_kept=kept.append)
    archive.write_bytes(earlier[1])
    back_up(trained.folder, archive, nobody, on_kept=kept.append)
    assert [path.name for path in kept] == ["fleet.tar.gz.other-fleet-1", "fleet.tar.gz.other-fleet-2"]
    assert [path.read_bytes() for path in kept] == earlier


def test_a_backup_holds_no_pictures_and_no_features(trained: Fleet, tmp_path: Path) -> None:
    needed = ["agent/device.key", "agent/models/slots.json", f"agent/{WORK_FOLDER}/{TRAINED_FOLDS_FILE}"]
    private = [
        f"{test_pictures.FOLDER}/main/features.npz",
        f"agent/{WORK_FOLDER}/pictures.npz",
        f"agent/{CAMERA_PICTURES}/cat/1.jpg",
        "agent/outbox/update",
        "own/cat/1.jpg",
        "held-out/cat/1.jpg",
    ]
    for name in needed + private:
        (trained.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (trained.folder / name).write_bytes(b"content")
    used = {"data": str(trained.folder / "own"), "jobs.door.holdout": str(trained.folder / "held-out")}
    (trained.folder / MEMORY_FILE).write_bytes(Memory(used=used).to_bytes())
    back_up(trained.folder, tmp_path / "fleet.tar", nobody)
    with tarfile.open(tmp_path / "fleet.tar") as written:
        assert set(written.getnames()).intersection(needed + private) == set(needed)


def test_progress_counts_bytes_to_the_end(trained: Fleet, tmp_path: Path) -> None:
    steps = []
    back_up(trained.folder, tmp_path / "fleet.tar", lambda *step: steps.append(step))
    assert steps == sorted(steps)
    assert steps[0][0] < steps[-1][0] == steps[-1][1] >= sum(map(len, contents(trained.folder).values()))
