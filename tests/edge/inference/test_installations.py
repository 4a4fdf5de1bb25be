"""A device notes each change of the file that it runs (BF-310)."""

from hashlib import sha256
from pathlib import Path

import pytest
from support.commands.edge_support import export, slot_of

from bitfleet.edge.inference.installations import INSTALLATIONS_FILE, InstallationLog, RunningFile
from bitfleet.edge.inference.runtime import Runtime, model_path
from bitfleet.protocol.wire.installations import MAX_INSTALLATIONS, Cause


def test_each_change_is_noted_once_with_its_cause(tmp_path: Path) -> None:
    runtime = Runtime(tmp_path)
    for version, precision in enumerate(("W8A8", "W8A8", "W4A8"), 1):
        model = export(version, precision)
        runtime.install(model, slot_of(model, version, precision))
    assert runtime.installations.since(0)[-1].own_digest == sha256(model).digest()
    runtime.rollback()
    runtime, _ = Runtime.restore(tmp_path)
    runtime.log_file(Cause.FOUND)
    model_path(tmp_path, runtime.digest.hex()).write_bytes(b"worn")
    runtime.drop_damaged()
    noted = [(each.version, each.cause) for each in InstallationLog(tmp_path).since(0)]
    assert noted == [(1, "first"), (2, "new-version"), (3, "new-rung"), (2, "rolled-back"), (0, "damaged")]


def test_only_the_last_changes_are_kept_even_if_they_cannot_be_written(tmp_path: Path) -> None:
    log = InstallationLog(tmp_path / "missing")
    for version in range(1, 31):
        log.add(RunningFile(version), Cause.NEW_VERSION)
    kept = log.since(0)
    assert (len(kept), kept[-1].version, kept[-1].number - kept[0].number) == (MAX_INSTALLATIONS, 30, 9)
    assert [[each.version for each in log.since(last.number)] for last in kept[-3:]] == [[29, 30], [30], [30]]


@pytest.mark.parametrize("content", ["", "{}", "[1]", '[{"number": -1, "at": 0, "cause": "", "file": {}}]'])
def test_a_damaged_log_counts_as_empty(tmp_path: Path, content: str) -> None:
    (tmp_path / INSTALLATIONS_FILE).write_text(content)
    assert InstallationLog(tmp_path).since(-1) == ()
