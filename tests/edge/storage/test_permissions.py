"""A shared state folder, and files in it that several users write. test_installed_board.py has real users."""

import fcntl
import json
import os
import stat
import zlib
from dataclasses import replace
from pathlib import Path

import pytest
from support.commands.edge_support import export, slot_of

from bitfleet.edge.connection.sharing import share_with_users
from bitfleet.edge.inference.backend import InUse
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.measure.history import Entry, read_history, remember
from bitfleet.edge.settings.config import read_config
from bitfleet.edge.storage import permissions
from bitfleet.edge.storage.permissions import ACCOUNT_FILE, HISTORY_FILE, close_private_files, keep_new_files_private
from bitfleet.edge.system.account import Account
from bitfleet.protocol.wire.messages import EnergySource
from bitfleet.protocol.wire.spending import Use

ENTRY = Entry("2026-06-01T00:00:00+00:00", "resnet18", "W8A8", 5.0, 2.0, EnergySource.MODELLED)


@pytest.fixture
def state(tmp_path: Path):
    tmp_path.chmod(0o710)
    before = os.umask(0o022)
    yield tmp_path
    os.umask(before)


def open_to_others(folder: Path, right: int) -> set[str]:
    """List the files that have this right, in folders that others may enter."""
    found = set()
    for path in folder.iterdir():
        if path.is_dir() and path.stat().st_mode & stat.S_IXOTH:
            found |= {f"{path.name}/{name}" for name in open_to_others(path, right)}
        elif path.is_file() and path.stat().st_mode & right:
            found.add(path.name)
    return found


def test_users_get_the_model_and_nothing_private_whenever_it_was_written(state: Path) -> None:
    for name in ("token", "work/sums", "camera/keys.json", "camera/pictures/cat/1.jpg", "outbox/update"):
        (state / name).parent.mkdir(parents=True, exist_ok=True)
        (state / name).write_text("private")
    keep_new_files_private(state)
    assert close_private_files(state) == []
    camera = {"source": "rtsp://me:secret@10.0.0.5/stream"}
    values = {"state_dir": state, "meter": "shelly:mqtt://me:secret@10.0.0.2/plug", "camera": camera, "threads": 3}
    share_with_users(read_config(None, values))

    (state / "work/later").write_text("private")
    onnx = export(0)
    Runtime(state / "models").install(onnx, slot := slot_of(onnx, 1))
    InUse("cpu", 1).write(state)

    writable = {ACCOUNT_FILE, HISTORY_FILE}
    of_model = {f"models/{slot.digest}.onnx", "models/slots.json", "work/backend.json", "public/settings.json"}
    assert open_to_others(state, stat.S_IWOTH) == writable
    assert open_to_others(state, stat.S_IROTH) == writable | of_model
    published = (state / "public/settings.json").read_text()
    assert "secret" not in published
    assert json.loads(published)["threads"] == 3


def test_a_suspended_command_does_not_hold_up_the_agent(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(permissions, "WRITE_PATIENCE_S", 0.01)
    monkeypatch.setattr(permissions, "READ_PATIENCE_S", 0.01)
    with Account(state) as account:
        account.add(Use.ANSWERS, 1.0, pictures=1)
    with (state / ACCOUNT_FILE).open("rb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        account.add(Use.ANSWERS, 1.0, pictures=1)
        account.save()
        assert "another program keeps it locked" in account.problem
        assert account.totals().pictures == 2
    account.save()
    assert Account(state).totals().pictures == 2


@pytest.mark.parametrize("text", [b"[]", b"{}", b'{"at": 1}', b"{"])
def test_an_account_of_another_shape_starts_again(state: Path, text: bytes) -> None:
    (state / "camera").mkdir()
    (state / ACCOUNT_FILE).write_bytes(b"%08x %s" % (zlib.crc32(text), text))
    with Account(state) as account:
        account.add(Use.ANSWERS, 1.0, pictures=1)
    assert Account(state).totals().pictures == 1


def test_timings_that_the_agent_could_not_read_or_send_count_as_none(state: Path) -> None:
    remember(state, [replace(ENTRY, latency_ms=1e12)])
    assert read_history(state) == []
    (state / HISTORY_FILE).unlink()
    for make in (os.mkfifo, os.mkdir):
        make(state / HISTORY_FILE)
        assert read_history(state) == []
        (state / HISTORY_FILE).rename(state / make.__name__)


def test_a_shorter_history_replaces_a_longer_one_in_the_same_file(state: Path) -> None:
    remember(state, [ENTRY, replace(ENTRY, precision="W4A4")])
    remember(state, [ENTRY])
    inode = (state / HISTORY_FILE).stat().st_ino
    remember(state, [faster := replace(ENTRY, latency_ms=0.01)], believe=True)
    assert read_history(state) == [replace(ENTRY, precision="W4A4"), faster]
    assert (state / HISTORY_FILE).stat().st_ino == inode


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become somebody else")
def test_a_history_of_root_stops_nobody(socket_path: Path) -> None:
    state = socket_path.parent  # other users cannot reach `tmp_path`
    remember(state, [ENTRY])
    os.chown(state, 1234, 1234)
    remember(state, [ENTRY])
    assert (state / HISTORY_FILE).stat().st_uid == 1234

    os.chown(state / HISTORY_FILE, 0, 0)
    os.setresuid(1234, 1234, 0)
    try:
        assert read_history(state) == []
        remember(state, [ENTRY])
        assert read_history(state) == [ENTRY]
    finally:
        os.setresuid(0, 0, 0)
